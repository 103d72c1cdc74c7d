disable_mlock = true
# Each response names the node that has sent it.
enable_response_header_raft_node_id = true

listener "tcp" {
  address       = "0.0.0.0:8200"
  tls_cert_file = "vault.crt"
  tls_key_file  = "vault.key"
}

storage "raft" {
  # The default of 5 makes a failover take more than twice as long.
  performance_multiplier = 2
  # New nodes get their votes sooner.
  autopilot_reconcile_interval = "1s"
  autopilot_update_interval    = "1s"

  retry_join {
    leader_api_addr     = "https://10.87.0.11:8200"
    leader_ca_cert_file = "vault.crt"
  }
}
