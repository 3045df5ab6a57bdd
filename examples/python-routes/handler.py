TODOS = {"1": {"title": "Write a function"}, "2": {"title": "Deploy it"}}


def handler(event, context):
    if event["routeKey"] == "GET /todos":
        return TODOS
    todo = TODOS.get(event["pathParameters"]["id"])
    return todo or {"statusCode": 404, "body": "No such todo\n"}
