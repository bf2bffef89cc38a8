# One image for nodes, the console, and workers of examples/auction. Build it in the root of the checkout:
#   docker build -f examples/deploy/Dockerfile -t example.org/quorate:0.11.0 .
FROM python:3.15 AS build
COPY . /source
RUN pip wheel --no-deps --wheel-dir /wheels /source

FROM python:3.15-slim
ENV PATH=/opt/quorate/bin:$PATH PYTHONUNBUFFERED=1
RUN --mount=from=build,source=/wheels,target=/wheels \
    python3 -m venv /opt/quorate \
    && pip install --no-cache-dir "$(echo /wheels/*.whl)[app,console,metrics,postgres,pydantic]"
# Create the mount points here, because a new volume inherits their owner.
RUN useradd --no-log-init --create-home --uid 10001 quorate \
    && install -d -o quorate -g quorate /data /secrets/cluster /secrets/auction /secrets/console

# Replace these three lines for your own app.
WORKDIR /app
COPY examples/auction/auction.py examples/auction/embedded.py /app/
ENV AUCTION_REPORTS=/data/reports.txt

USER 10001:10001
CMD ["quorate", "--help"]
