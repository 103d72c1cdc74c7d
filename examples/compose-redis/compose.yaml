services:
  lb:
    image: lb:0.9.0
    ports: ["127.0.0.1:6379:6379", "127.0.0.1:6380:6380", "127.0.0.1:8404:8404"]
    volumes: [".:/etc/lb:ro"]

  redis1: &node
    image: redis:7
    hostname: redis1
    command: [sh, /node.sh, redis1]
    volumes: ["./node.sh:/node.sh:ro", "/data"]
  redis2: { <<: *node, hostname: redis2 }
  redis3: { <<: *node, hostname: redis3 }
