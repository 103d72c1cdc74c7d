services:
  haproxy:
    image: lb:0.9.0 # in place of haproxy:3.2; no other line has changed
    ports: ["8080:80", "7000:7000"]
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    environment:
      STATS_PASSWORD: secret
    healthcheck:
      test: haproxy -c -f /usr/local/etc/haproxy/haproxy.cfg
      interval: 5s

  web:
    extends: { file: ../compose-web/compose.yaml, service: web }
