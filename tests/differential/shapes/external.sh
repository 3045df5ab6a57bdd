# Two projects that share an external network.
external_network shared
file edge/compose.yaml <<'END'
services:
  gateway: {image: parity:1, networks: [shared], environment: [TEXT=gateway]}
networks: {shared: {external: true}}
END
file blog/compose.yaml <<'END'
services:
  site: {image: parity:1, networks: [default, outer], environment: [TEXT=site]}
  store: {image: parity:1, environment: [TEXT=store]}
networks: {outer: {external: true, name: shared}}
END
(cd edge && up)
cd blog || exit
up --allow other-projects
observe fetch site gateway
observe fetch site store
cd ../edge || exit
observe fetch gateway site
attempt fetch gateway store
