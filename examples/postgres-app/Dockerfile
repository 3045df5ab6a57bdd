FROM python:3.13-slim
RUN python3 -m pip install --no-cache-dir psycopg2-binary
COPY app.py /
USER nobody
STOPSIGNAL SIGINT
CMD ["python3", "/app.py"]
