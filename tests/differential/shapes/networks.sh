# Separate front-end and back-end networks.
file compose.yaml <<'END'
services:
  proxy: {image: parity:1, networks: [front]}
  app: {image: parity:1, networks: [front, back], environment: [TEXT=app]}
  db: {image: parity:1, networks: [back], environment: [TEXT=db]}
networks: {front: , back: }
END
up
observe fetch proxy app
observe fetch app db
observe fetch db app
attempt fetch proxy db
attempt fetch db proxy
