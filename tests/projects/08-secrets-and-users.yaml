# A secret as a file, an ordinary user, a read-only root with a tmpfs.
# Expect: "visits 2"; the password is in no output and not in `docker inspect`.
services:
  web:
    image: sample-web:1
    user: "1000:1000"
    read_only: true
    tmpfs: ["/tmp:exec,mode=1777"]
    security_opt: ["no-new-privileges:true"]
    secrets: [db_password]
    environment:
      DB_HOST: db
      DB_PASSWORD_FILE: /run/secrets/db_password
    ports:
      - target: 8080
        published: "22618"
        protocol: tcp
  db:
    image: sample-db:1
    secrets:
      - source: db_password
        target: /run/secrets/db_password
    environment:
      DB_PASSWORD_FILE: /run/secrets/db_password
    volumes:
      - type: volume
        source: db
        target: /data
secrets:
  db_password:
    file: ./08.txt
volumes:
  db:
