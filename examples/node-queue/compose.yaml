services:
  orders:
    image: public.ecr.aws/lambda/nodejs:22
    x-maelstrom:
      kind: function
      code: .
      handler: index.handler
      http:
        # The client gets status 202 as soon as the request is queued.
        - method: POST
          path: /orders
          async: true
