"""A Chalice application, which dispatches on the event's resource path and method."""

from chalice import Chalice

app = Chalice(app_name="todos")


@app.route("/")
def index():
    return {"hello": "world"}


@app.route("/todos/{todo_id}", methods=["GET", "PUT"], cors=True)
def todo(todo_id):
    return {app.current_request.method: todo_id}
