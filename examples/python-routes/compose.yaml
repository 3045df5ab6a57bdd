services:
  api:
    image: public.ecr.aws/lambda/python:3.13
    x-maelstrom:
      kind: function
      code: .
      handler: handler.handler
      http:
        - GET /todos
        - GET /todos/{id}
