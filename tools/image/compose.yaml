# A durable single node in place of a Redis service (docs/operations/containers.md):
#   REDIS_PASSWORD=... docker compose -f tools/image/compose.yaml up --wait
name: haystack

services:
  # Applications keep their URL, redis://:PASSWORD@redis:6379. The image has a health check, so they can wait with
  #   depends_on: {redis: {condition: service_healthy}}
  redis:
    image: stormy-haystack:0.8.0
    # Remove these two keys when you copy the service into another project.
    pull_policy: never
    build:
      context: ../..
      dockerfile: tools/image/Containerfile
    # The node's name, which would otherwise change with each new container.
    hostname: redis
    environment:
      HAYSTACK_RESP_PASSWORD: ${REDIS_PASSWORD:?set it to the password that clients will send}
    ports:
      - 127.0.0.1:6379:6379
    volumes:
      - haystack-data:/data
    read_only: true
    cap_drop: [ALL]
    security_opt: [no-new-privileges]
    restart: unless-stopped

volumes:
  haystack-data:
