# Built from the folder, as most examples for beginners are, with the sources also mounted.
# Expect: "hello from built". Its base image is sample-web:1.
services:
  web:
    build:
      context: ./07
      args:
        VERSION: "2"
    ports: ["22617:8080"]
    volumes:
      - ./07:/src
    environment:
      - HOSTNAME_OF_USER
    stdin_open: true
    tty: true
