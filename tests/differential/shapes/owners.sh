# Owners, modes and links in mounted directories, one of which does not exist.
file compose.yaml <<'END'
services:
  app:
    image: parity:1
    user: 1000:1000
    volumes: ["./empty:/empty", "./state:/state", "./missing:/missing"]
    environment: [REVISION]
END
mkdir -m 750 empty
file state/key <<<key
chmod 600 state/key
ln -s key state/link
chown -R 1000:1001 empty state
up
inside app 'echo written >/empty/file'
attempt inside app 'touch /missing/file'
redeploy
observe inside app 'stat -c "%n %u:%g %a %F" /empty /empty/file /state /state/key /missing; cat /state/link /empty/file'
