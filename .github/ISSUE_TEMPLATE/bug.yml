name: Bug report
description: Report incorrect or unexpected behavior
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Report vulnerabilities privately, as described in SECURITY.md.
        Remove tokens, passwords and other credentials from everything that you paste here.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: Steps to reproduce
      description: Include the commands that you ran, and the definitions of the component and its event source (`maelctl comp show NAME`).
      render: shell
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: Paste the output of `maelstromd version`.
    validations:
      required: true
  - type: input
    id: system
    attributes:
      label: Environment
      description: List the operating system, the number of nodes, and whether they run containers or host processes.
      placeholder: Debian 13, 3 nodes, Docker 28
    validations:
      required: true
  - type: textarea
    id: output
    attributes:
      label: Events and logs
      description: Paste the relevant output of `maelctl events --since 10m`, `maelctl logs NAME` and `journalctl -u maelstrom`.
      render: text
