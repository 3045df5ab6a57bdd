"""The example application, under the name that the guides give to gunicorn."""
from app import app

application = app
