# nginx resolves its upstream once, and still reaches it after a release.
file nginx.conf <<'END'
daemon off; user root root; pid /tmp/pid; events {}
http {
    access_log off; client_body_temp_path /tmp; proxy_temp_path /tmp; fastcgi_temp_path /tmp; uwsgi_temp_path /tmp; scgi_temp_path /tmp;
    server { listen 80; location / { proxy_pass http://app:8000; } }
}
END
programs <<'END'
  app: {image: parity:1, command: serve 8000, environment: {TEXT: "revision $REVISION"}}
  front:
    <<: *programs
    command: sh -c 'echo root:x:0:0::/:/bin/sh >/etc/passwd; echo root:x:0 >/etc/group; exec nginx -e stderr -c /nginx.conf'
    configs: [{source: nginx, target: /nginx.conf}]
    ports: ["8201:80"]
    depends_on: [app]
configs: {nginx: {file: nginx.conf}}
END
up --allow host-paths
observe web 8201 /
inside front 'touch /tmp/first'
update --allow host-paths
observe inside front 'wget -qO- http://127.0.0.1/ | grep 2'
attempt inside front 'ls /tmp/first'
