# A front-end network and an internal back-end network.
file compose.yaml <<'END'
services:
  proxy: {image: parity:1, networks: [front]}
  app: {image: parity:1, networks: [front, back], environment: [TEXT=app]}
  db: {image: parity:1, networks: [back], environment: [TEXT=db], ports: ["8106:80"]}
networks: {front: , back: {internal: true}}
END
up
observe fetch proxy app
observe fetch app db
observe fetch db app
attempt fetch proxy db
attempt fetch db proxy
attempt web 8106 /
for service in app db; do attempt inside $service "timeout 5 nc $OUTSIDE -e true"; done
