disable_update_check = true

server {
  enabled          = true
  bootstrap_expect = 3
  raft_multiplier  = 2
  server_join {
    retry_join     = ["10.87.0.11", "10.87.0.12", "10.87.0.13"]
    retry_interval = "1s"
  }
}

acl {
  enabled = true
}

# All clients have the balancer's address. The default is 100.
limits {
  http_max_conns_per_client = 10000
}

# This cluster does not use Consul.
consul {
  auto_advertise   = false
  server_auto_join = false
}
