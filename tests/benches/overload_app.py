"""The workload of overload.py: a WSGI application, or a Lambda function when run as a script.

It sleeps for $SERVICE_TIME seconds and responds with its instance's port and its PID. The file `fault.PORT` in the
working directory makes that instance `slow` or `failing`, and the instance then logs request IDs to `faulty.log`.
The path `/sleep/SECONDS` overrides the service time, and `/status/CODE` fails. Loading takes $START_TIME seconds.
"""
import http.client
import json
import os
import time
from pathlib import Path

INSTANCE = os.environ.get('PORT', '0')
time.sleep(float(os.environ.get('START_TIME', '0')))


def handle(path, request_id):
    action, _, argument = path[1:].partition('/')
    if action == 'status':
        return int(argument), ''
    fault = Path(f'fault.{INSTANCE}')
    if fault.exists():
        with open('faulty.log', 'a') as log:
            print(request_id, file=log)
        if fault.read_text() == 'failing':
            return 500, ''
        time.sleep(1)
    time.sleep(float(argument if action == 'sleep' else os.environ['SERVICE_TIME']))
    return 200, f'{INSTANCE} {os.getpid()}'


def wsgi(environ, start_response):
    status, body = handle(environ['PATH_INFO'], environ['QUERY_STRING'])
    start_response(f'{status} {http.client.responses[status]}', [('Content-Length', str(len(body)))])
    return [body.encode()]


def serve_invocations():
    api, prefix = http.client.HTTPConnection(os.environ['AWS_LAMBDA_RUNTIME_API']), '/2018-06-01/runtime/invocation'
    while True:
        api.request('GET', f'{prefix}/next')
        invocation = api.getresponse()
        event = json.load(invocation)
        status, body = handle(event['rawPath'], event['rawQueryString'])
        api.request('POST', f'{prefix}/{invocation.headers["Lambda-Runtime-Aws-Request-Id"]}/response',
                    json.dumps({'statusCode': status, 'body': body}))
        api.getresponse().read()


if __name__ == '__main__':
    serve_invocations()
