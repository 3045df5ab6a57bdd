services:
  report:
    image: python:3.13-slim
    command: python3 /var/task/report.py
    x-maelstrom:
      kind: job
      code: .
      cron: {schedule: "* * * * *", overlap: forbid}
