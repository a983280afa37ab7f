# The official NATS image runs as root. A new volume inherits the owner of its mount point.
FROM nats:2.15.1-alpine AS nats
RUN install -d -o 10001 -g 10001 -m 700 /var/lib/nats
USER 10001:10001

# One image for gateways and workers.
FROM python:3.15-slim AS app
ENV PYTHONUNBUFFERED=1 AGENTBOOK_DIR=/var/lib/agentbook
RUN useradd --uid 10001 --user-group agentbook \
    && install -d -o agentbook -g agentbook -m 700 /var/lib/agentbook
WORKDIR /app
COPY requirements.txt *.whl ./
RUN pip install --no-cache-dir --requirement requirements.txt
COPY . .
USER 10001:10001
CMD ["agentbook", "worker", "app.py"]
