services:
  lb:
    image: lb:0.9.0
    ports: ["8080:80", "8404:8404"]
    volumes: [".:/etc/lb:ro"]

  # Answers with its own address.
  web:
    image: busybox:1.37
    init: true
    command: [sh, -c, "echo web $$(hostname -i) > /tmp/index.html && exec httpd -f -p 8000 -h /tmp"]
    scale: 2
