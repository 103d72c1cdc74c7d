---
argument_specs:
  main:
    short_description: Installs lb and keepalived on Debian or Ubuntu
    options:
      lb_package:
        description: The Debian package of lb, on the control node.
        type: path
        required: true
      lb_vip:
        description: The address of the services, which keepalived moves.
        type: str
        required: true
      lb_peers_key:
        description: The secret of the balancers, from `openssl rand -hex 32`.
        type: str
        required: true
        no_log: true
      lb_balancers:
        description: The addresses of all balancers.
        type: list
        elements: str
      lb_servers:
        description: The addresses of the hosts with Patroni.
        type: list
        elements: str
      lb_address:
        description: The address of this host in `lb_balancers`.
        type: str
      lb_delivery:
        description: The key `peers.delivery`. By default, that of the installed file, or else `nat`.
        type: str
        choices: [nat, direct]
      lb_template:
        description: The template of lb.toml.
        type: str
