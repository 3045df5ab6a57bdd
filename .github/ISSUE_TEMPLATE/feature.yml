name: Feature request
description: Suggest a new feature or an improvement
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: What do you want to achieve?
      description: Describe the task or the problem, not only the solution.
    validations:
      required: true
  - type: textarea
    id: proposal
    attributes:
      label: What should Maelstrom do?
      description: Include an example command or definition if you can.
  - type: textarea
    id: alternatives
    attributes:
      label: What workaround do you use today?
