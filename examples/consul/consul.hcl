server               = true
bootstrap_expect     = 3
retry_join           = ["10.87.0.11", "10.87.0.12", "10.87.0.13"]
retry_interval       = "1s"
disable_update_check = true

client_addr = "0.0.0.0"
ports { http = -1, https = 8501, dns = -1 }
ca_file   = "consul-agent-ca.pem"
cert_file = "dc1-server-consul-0.pem"
key_file  = "dc1-server-consul-0-key.pem"

acl {
  enabled        = true
  default_policy = "deny"
  # The administrator's token. Since Consul 1.11, this key is called initial_management.
  tokens { master = "change-me" }
}

# All clients have the balancer's address. The default is 200.
limits { http_max_conns_per_client = 10000 }
# The default of 5 makes a failover take more than twice as long.
performance { raft_multiplier = 2 }
