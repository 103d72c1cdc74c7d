# promtool test rules lb.rules.test.yml
rule_files: [lb.rules.yml]
evaluation_interval: 10s

tests:
  - name: a healthy balancer causes no alert
    interval: 10s
    input_series:
      - { series: 'up{job="lb", instance="a"}', values: '1x180' }
      - { series: 'lb_problems{instance="a"}', values: '0x180' }
      - { series: 'lb_loop_delay_seconds{instance="a"}', values: '0.001x180' }
      - { series: 'lb_log_blocked{instance="a"}', values: '0x180' }
      - { series: 'lb_reload_failed{instance="a"}', values: '0x180' }
      - { series: 'process_open_fds{job="lb", instance="a"}', values: '40x180' }
      - { series: 'process_max_fds{job="lb", instance="a"}', values: '65536x180' }
      - { series: 'process_start_time_seconds{job="lb", instance="a"}', values: '1000x180' }
      - { series: 'lb_pool_has_leader{instance="a", pool="kv"}', values: '1x180' }
      - { series: 'lb_pool_pods_unknown{instance="a", pool="kv"}', values: '0x180' }
      - { series: 'lb_pool_rejected_logins{instance="a", pool="kv"}', values: '0x180' }
      - { series: 'lb_pool_unchecked{instance="a", pool="kv"}', values: '0x180' }
      - { series: 'lb_pool_leader_changes_total{instance="a", pool="kv"}', values: '3x90 4x89' }
      - { series: 'lb_service_status{instance="a", service="w", state="no-target"}', values: '0x180' }
      - { series: 'lb_server_status{instance="a", pool="kv", server="n1", state="DOWN"}', values: '0x180' }
      - { series: 'lb_server_status{instance="a", pool="kv", server="n1", state="UP"}', values: '1x180' }
      - { series: 'lb_server_state_changes_total{instance="a", pool="kv", server="n1"}', values: '1x90 3x89' }
      - { series: 'lb_server_certificate_expiry_timestamp_seconds{instance="a", pool="kv", server="n1"}', values: '86400x180' }
      - { series: 'lb_server_certificate_expires_soon{instance="a", pool="kv", server="n1"}', values: '0x180' }
      - { series: 'lb_certificate_expiry_timestamp_seconds{instance="a", service="w", key="tls.certificate"}', values: '86400x180' }
      - { series: 'lb_certificate_expires_soon{instance="a", service="w", key="tls.certificate"}', values: '0x180' }
      - { series: 'lb_table_used_ratio{instance="a", table="connections"}', values: '0.4x180' }
      - { series: 'lb_service_refused_total{instance="a", service="w", reason="no_target"}', values: '7x180' }
      - { series: 'lb_service_connections_total{instance="a", service="w"}', values: '0+10x180' }
      # Clients that are rejected by rules or limits cause no alert.
      - { series: 'lb_service_refused_total{instance="a", service="w", reason="denied"}', values: '0+100x180' }
      # Nor do a few failed requests.
      - { series: 'lb_service_failing{instance="a", service="w"}', values: '0x180' }
      - { series: 'lb_service_usual_failure{instance="a", service="w", failure="500"}', values: '1x180' }
      - { series: 'lb_target_failing{instance="a", service="w", server="n1"}', values: '0x180' }
      - { series: 'lb_peer_up{instance="a", peer="10.0.0.9"}', values: '1x180' }
      - { series: 'lb_peer_connections_replicated{instance="a", peer="10.0.0.9"}', values: '1000x180' }
      - { series: 'lb_peer_connections_missing{instance="a", peer="10.0.0.9", reason="they are not replicated yet"}', values: '2x180' }
    alert_rule_test:
      - { eval_time: 29m, alertname: LbPeerGone }
      - { eval_time: 29m, alertname: LbConnectionsWouldBeLost }
      - { eval_time: 29m, alertname: LbAgentGone }
      - { eval_time: 29m, alertname: LbProblem }
      - { eval_time: 29m, alertname: LbAgentUnhealthy }
      - { eval_time: 29m, alertname: LbReloadFailed }
      - { eval_time: 29m, alertname: LbPodsUnknown }
      - { eval_time: 29m, alertname: LbLoginRejected }
      - { eval_time: 29m, alertname: LbCannotSeeFailover }
      - { eval_time: 29m, alertname: LbWritesStop }
      - { eval_time: 29m, alertname: LbAgentRestarts }
      - { eval_time: 29m, alertname: LbNoLeader }
      - { eval_time: 29m, alertname: LbLeaderChanges }
      - { eval_time: 29m, alertname: LbNoTarget }
      - { eval_time: 29m, alertname: LbServerDown }
      - { eval_time: 29m, alertname: LbCertificateExpires }
      - { eval_time: 29m, alertname: LbOwnCertificateExpires }
      - { eval_time: 29m, alertname: LbPathBroken }
      - { eval_time: 29m, alertname: LbServerFlaps }
      - { eval_time: 29m, alertname: LbTableNearlyFull }
      - { eval_time: 29m, alertname: LbConnectionsRefused }
      - { eval_time: 29m, alertname: LbMostRefused }
      - { eval_time: 29m, alertname: LbRequestsFail }
      - { eval_time: 29m, alertname: LbRequestsFailAtServer }

  - name: failing requests cause an alert at the first scrape, which ends by itself
    interval: 10s
    input_series:
      - { series: 'lb_service_failing{instance="a", service="w"}', values: '0 0 1 1 0' }
      - { series: 'lb_service_usual_failure{instance="a", service="w", failure="502 connection_terminated"}', values: '_ _ 1 1 1' }
      - { series: 'lb_target_failing{instance="a", service="w", server="n1"}', values: '0 0 1 1 0' }
      - { series: 'lb_target_usual_failure{instance="a", service="w", server="n1", failure="no answer"}', values: '_ _ 1 1 1' }
      - { series: 'lb_target_usual_failure{instance="a", service="w", server="n2", failure="500"}', values: '1x4' }
    alert_rule_test:
      - { eval_time: 10s, alertname: LbRequestsFail }
      - eval_time: 20s
        alertname: LbRequestsFail
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, service: w }
            exp_annotations:
              summary: "a: requests of w fail, mostly with 502 connection_terminated"
              description: "`lb status` shows how many fail, and at which server. What to do: docs/guides/troubleshooting.md."
      - eval_time: 20s
        alertname: LbRequestsFailAtServer
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, service: w, server: n1 }
            exp_annotations:
              summary: "a: requests of w fail at n1, mostly with no answer"
              description: "The server keeps its requests while its checks pass. See its log, and `lb explain n1`."
      - { eval_time: 40s, alertname: LbRequestsFail }
      - { eval_time: 40s, alertname: LbRequestsFailAtServer }

  - name: one agent is gone, another one is unhealthy, and a third one restarts often
    interval: 10s
    input_series:
      - { series: 'up{job="lb", instance="a"}', values: '1x5 0x20' }
      - { series: 'lb_loop_delay_seconds{instance="b"}', values: '3x25' }
      - { series: 'lb_problems{instance="b"}', values: '1x25' }
      - { series: 'lb_reload_failed{instance="b"}', values: '1x25' }
      - { series: 'lb_pool_pods_unknown{instance="b", pool="kv"}', values: '1x25' }
      - { series: 'lb_pool_rejected_logins{instance="b", pool="kv"}', values: '1x25' }
      - { series: 'lb_pool_unchecked{instance="b", pool="kv"}', values: '1x25' }
      - { series: 'lb_pool_writes_stop_seconds{instance="b", pool="kv"}', values: '90-10x9 0x15' }
      - { series: 'process_start_time_seconds{job="lb", instance="c"}', values: '1x5 2x5 3x5 4x10' }
    alert_rule_test:
      - eval_time: 4m
        alertname: LbAgentGone
        exp_alerts:
          - exp_labels: { severity: critical, job: lb, instance: a }
            exp_annotations:
              summary: "a: the agent of lb does not answer"
              description: "After a crash, the kernel path still forwards, but the proxy serves no connections. Leader changes and failed servers are not noticed. Check `systemctl status lb` and the log."
      - eval_time: 4m
        alertname: LbAgentUnhealthy
        exp_alerts:
          - exp_labels: { severity: warning, instance: b }
            exp_annotations:
              summary: "b: the agent of lb is slow, its log is blocked, or it has almost no free file descriptors"
              description: "Failovers can be late. Check the load of the host, `lb status`, and the program that reads the agent's log."
      - eval_time: 4m
        alertname: LbProblem
        exp_alerts:
          - exp_labels: { severity: critical, instance: b }
            exp_annotations:
              summary: "b: clients cannot reach the VIPs because of a problem on this host"
              description: "The first lines of `lb status` show the problem."
      - eval_time: 4m
        alertname: LbReloadFailed
        exp_alerts:
          - exp_labels: { severity: warning, instance: b }
            exp_annotations:
              summary: "b: the last reload of lb failed, and the previous configuration is still in use"
              description: "`lb status` shows the first error, and `lb check` all of them. After a reboot, the agent does not start with this file."
      - eval_time: 4m
        alertname: LbPodsUnknown
        exp_alerts:
          - exp_labels: { severity: warning, instance: b, pool: kv }
            exp_annotations:
              summary: "b: lb does not know the current pods of kv"
              description: "A new pod gets no connections, even if it leads. `lb status` shows the reason."
      - eval_time: 4m
        alertname: LbCannotSeeFailover
        exp_alerts:
          - exp_labels: { severity: critical, instance: b, pool: kv }
            exp_annotations:
              summary: "b: lb cannot see a failover of kv"
              description: "No server can be checked, so a replaced leader could keep the writes. `lb status` shows the reason."
      - eval_time: 0s
        alertname: LbWritesStop
        exp_alerts:
          - exp_labels: { severity: critical, instance: b, pool: kv }
            exp_annotations:
              summary: "b: the writes of kv stop in 1m 30s"
              description: "Correct the password, token or certificate of the checks. `check.unchecked_timeout` sets this limit."
      - eval_time: 4m
        alertname: LbWritesStop
        exp_alerts:
          - exp_labels: { severity: critical, instance: b, pool: kv }
            exp_annotations:
              summary: "b: the writes of kv have stopped"
              description: "Correct the password, token or certificate of the checks. `check.unchecked_timeout` sets this limit."
      - eval_time: 4m
        alertname: LbLoginRejected
        exp_alerts:
          - exp_labels: { severity: warning, instance: b, pool: kv }
            exp_annotations:
              summary: "b: a server of kv rejects the login of lb"
              description: "Correct the password, token or certificate of the checks. `lb status` shows the answer."
      - eval_time: 4m
        alertname: LbAgentRestarts
        exp_alerts:
          - exp_labels: { severity: warning, job: lb, instance: c }
            exp_annotations:
              summary: "c: the agent of lb has started 3 times in 15 minutes"
              description: "Each crash ends the connections of the proxy; those of the kernel path continue. The log of the agent shows why it stops."

  - name: a balancer has lost one peer and disagrees with two, and another cannot replicate all connections
    interval: 10s
    input_series:
      - { series: 'lb_peer_up{instance="a", peer="b"}', values: '0x60' }
      - { series: 'lb_peer_up{instance="a", peer="e"}', values: '1x60' }
      - { series: 'lb_peer_configuration_differs{instance="a", peer="e"}', values: '1x60' }
      - { series: 'lb_peer_configuration_differs{instance="a", peer="f"}', values: '1x12 0x47' }
      - { series: 'lb_peer_leader_differs{instance="a", peer="e"}', values: '0x60' }
      - { series: 'lb_peer_leader_differs{instance="a", peer="f"}', values: '1x60' }
      - { series: 'lb_peer_connections_replicated{instance="c", peer="d"}', values: '900x60' }
      - { series: 'lb_peer_connections_missing{instance="c", peer="d", reason="no room"}', values: '100x60' }
    alert_rule_test:
      - eval_time: 9m
        alertname: LbPeerGone
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, peer: b }
            exp_annotations:
              summary: "a: connections are not replicated to the balancer b"
              description: "Open connections would not survive a move of the VIPs to that balancer. `lb status` shows the reason."
      - eval_time: 9m
        alertname: LbPeerConfigurationDiffers
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, peer: e }
            exp_annotations:
              summary: "a: the balancer e has a different configuration"
              description: "`lb status` names the tables that differ. Copy one file to all balancers, and run `lb reload` on each."
      - eval_time: 9m
        alertname: LbPeerLeaderDiffers
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, peer: f }
            exp_annotations:
              summary: "a: the balancer f sees a different leader"
              description: "Writes could fail after a move of the VIPs. Compare the checks in `lb status` on both hosts."
      - eval_time: 9m
        alertname: LbConnectionsWouldBeLost
        exp_alerts:
          - exp_labels: { severity: warning, instance: c, peer: d, reason: no room }
            exp_annotations:
              summary: "c: 100 connections would not survive a move of the VIPs to d"
              description: "The reason: no room. See docs/guides/high-availability.md."

  - name: a pool has no leader, and its write service no server
    interval: 10s
    input_series:
      - { series: 'lb_pool_has_leader{instance="a", pool="kv"}', values: '1x5 0x10' }
      - { series: 'lb_service_status{instance="a", service="w", state="no-target"}', values: '0x5 1x10' }
      - { series: 'lb_pool_leader_changes_total{instance="a", pool="pg"}', values: '0+1x15' }
    alert_rule_test:
      - { eval_time: 50s, alertname: LbNoLeader }
      - eval_time: 90s
        alertname: LbNoLeader
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, pool: kv }
            exp_annotations:
              summary: "a: pool kv has no leader, and writes fail"
              description: "`lb status` shows the reason for the pool, and `lb explain SERVER` the reason for each server."
      - eval_time: 90s
        alertname: LbNoTarget
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, service: w, state: no-target }
            exp_annotations:
              summary: "a: service w has no available server for its clients"
              description: "`lb status` shows the servers of its pool, and `lb explain SERVER` why a server gets no connections."
      - eval_time: 2m
        alertname: LbLeaderChanges
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, pool: pg }
            exp_annotations:
              summary: "a: pool pg changes its leader often"
              description: "`lb events --pool pg` shows each change, its reason, and the time without a leader."

  - name: failed checks while a pool has no leader are not reported as flapping, also not afterwards
    interval: 10s
    input_series:
      - { series: 'lb_pool_leaderless_seconds_total{instance="a", pool="kv"}', values: '0x5 1+2x5 11x50' }
      - { series: 'lb_server_state_changes_total{instance="a", pool="kv", server="n2"}', values: '0x5 0+2x5 10x50' }
      # This pool keeps its leader, so its flapping server causes the alert.
      - { series: 'lb_pool_leaderless_seconds_total{instance="a", pool="pg"}', values: '3x60' }
      - { series: 'lb_server_state_changes_total{instance="a", pool="pg", server="p1"}', values: '0x5 0+2x5 10x50' }
    alert_rule_test:
      - &flaps
        eval_time: 2m
        alertname: LbServerFlaps
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, pool: pg, server: p1 }
            exp_annotations:
              summary: "a: pg/p1 changes often between UP and DOWN"
              description: "Its checks fail from time to time. Check its load, and the `timeout` of the checks. Until that is solved, `lb drain pg/p1` stops new connections to it. Do not drain a leader: writes would fail."
      - { <<: *flaps, eval_time: 8m }

  - name: the kernel path to a server is broken
    interval: 10s
    input_series:
      - { series: 'lb_server_path_broken{instance="a", pool="kv", server="n2", source="10.0.0.100"}', values: '1x12' }
    alert_rule_test:
      - { eval_time: 50s, alertname: LbPathBroken }
      - eval_time: 70s
        alertname: LbPathBroken
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, pool: kv, server: n2, source: 10.0.0.100 }
            exp_annotations:
              summary: "a: the kernel path does not reach kv/n2 from 10.0.0.100"
              description: "The server answers the host's own connections, so a firewall drops that source address or its ports, or the host has an SNAT rule that the kernel path bypasses. `lb status` says whether the proxy serves meanwhile. See docs/guides/path-check.md."

  - name: a server flaps, and other servers are DOWN
    interval: 10s
    input_series:
      - { series: 'lb_server_state_changes_total{instance="a", pool="kv", server="n1"}', values: '0+1x60' }
      - { series: 'lb_server_status{instance="a", pool="kv", server="n2", state="DOWN"}', values: '1x60' }
      - { series: 'lb_server_status{instance="a", pool="kv", server="n1", state="UP"}', values: '1x60' }
      - { series: 'lb_server_status{instance="a", pool="kv", server="n2", state="UP"}', values: '0x60' }
      - { series: 'lb_server_status{instance="a", pool="kv", server="n3", state="UP"}', values: '1x30 0x30' }
    alert_rule_test:
      - eval_time: 8m
        alertname: LbServerFlaps
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, pool: kv, server: n1 }
            exp_annotations:
              summary: "a: kv/n1 changes often between UP and DOWN"
              description: "Its checks fail from time to time. Check its load, and the `timeout` of the checks. Until that is solved, `lb drain kv/n1` stops new connections to it. Do not drain a leader: writes would fail."
      - { eval_time: 50s, alertname: LbServerDown }
      - eval_time: 70s
        alertname: LbServerDown
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, pool: kv, server: n2, state: DOWN }
            exp_annotations:
              summary: "a: kv/n2 is DOWN"
              description: "2 servers of its pool are UP; a cluster with elections needs more than half. `lb explain kv/n2` shows its last check."
      - eval_time: 8m
        alertname: LbServerDown
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, pool: kv, server: n2, state: DOWN }
            exp_annotations:
              summary: "a: kv/n2 is DOWN"
              description: "Only one server of its pool is UP. `lb explain kv/n2` shows its last check."

  - name: connections are only rejected between every second scrape
    interval: 15s
    input_series:
      - { series: 'lb_service_refused_total{instance="a", service="w", reason="no_target"}', values: '0 0 20 20 40 40 60 60 80 80 100 100 120 120 140 140 160' }
      - { series: 'lb_service_connections_total{instance="a", service="w"}', values: '7x17' }
    alert_rule_test:
      - eval_time: 3m
        alertname: LbConnectionsRefused
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, service: w, reason: no_target }
            exp_annotations:
              summary: "a: service w rejects connections: no_target"
              description: "What to do: docs/guides/troubleshooting.md and docs/reference/verdicts.md."
      - eval_time: 3m
        alertname: LbMostRefused
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, service: w }
            exp_annotations:
              summary: "a: service w rejects more connections than it accepts"
              description: "The alert LbConnectionsRefused, the query `rate(lb_service_refused_total[1m]) > 0` and `lb stats` show the reasons. What to do: docs/guides/troubleshooting.md and docs/reference/verdicts.md."

  - name: the connection table is full, and has room again after two minutes
    interval: 10s
    input_series:
      - { series: 'lb_table_used_ratio{instance="a", table="connections"}', values: '0.95x12 0.4x12' }
      - { series: 'lb_service_refused_total{instance="a", service="w", reason="table_full"}', values: '0x3 0+50x8 400x20' }
      - { series: 'lb_service_connections_total{instance="a", service="w"}', values: '0+40x3 120x8 120+40x20' }
      # Some connections of this service are rejected, but not most of them.
      - { series: 'lb_service_refused_total{instance="a", service="r", reason="servers_full"}', values: '0+5x32' }
      - { series: 'lb_service_connections_total{instance="a", service="r"}', values: '0+40x32' }
    alert_rule_test:
      - eval_time: 1m
        alertname: LbTableNearlyFull
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, table: connections }
            exp_annotations:
              summary: "a: the connection table is 95% full"
              description: "If it is full, new connections are rejected. `topk(5, lb_target_current_connections)` shows the services with the most connections, and `lb flows --service SERVICE --sort idle` their clients. `source.connections` limits the new connections of each client, and `lb reset ADDRESS` ends its open ones. A larger `limits.connections` needs a stop and a start of the agent, which ends all connections: docs/guides/changes.md, docs/guides/sizing.md."
      # 50 s after the first rejection.
      - eval_time: 80s
        alertname: LbMostRefused
        exp_alerts:
          - exp_labels: { severity: critical, instance: a, service: w }
            exp_annotations:
              summary: "a: service w rejects more connections than it accepts"
              description: "The alert LbConnectionsRefused, the query `rate(lb_service_refused_total[1m]) > 0` and `lb stats` show the reasons. What to do: docs/guides/troubleshooting.md and docs/reference/verdicts.md."
      - eval_time: 90s
        alertname: LbConnectionsRefused
        exp_alerts:
          - &full
            exp_labels: { severity: warning, instance: a, service: r, reason: servers_full }
            exp_annotations:
              summary: "a: service r rejects connections: servers_full"
              description: "What to do: docs/guides/troubleshooting.md and docs/reference/verdicts.md."
          - exp_labels: { severity: warning, instance: a, service: w, reason: table_full }
            exp_annotations:
              summary: "a: service w rejects connections: table_full"
              description: "What to do: docs/guides/troubleshooting.md and docs/reference/verdicts.md."
      # Both alerts end two minutes after the last rejection.
      - { eval_time: 240s, alertname: LbMostRefused }
      - { eval_time: 240s, alertname: LbConnectionsRefused, exp_alerts: [*full] }

  - name: a certificate of lb expires soon
    interval: 10s
    input_series:
      - { series: 'lb_certificate_expiry_timestamp_seconds{instance="a", service="w", key="tls.certificate"}', values: '86400x25' }
      - { series: 'lb_certificate_expires_soon{instance="a", service="w", key="tls.certificate"}', values: '1x25' }
    alert_rule_test:
      - { eval_time: 1m, alertname: LbOwnCertificateExpires }
      - eval_time: 3m
        alertname: LbOwnCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, service: w, key: tls.certificate }
            exp_annotations:
              summary: "a: tls.certificate of w expires at 1970-01-02 00:00:00 +0000 UTC"
              description: "Renew its file; lb uses it within 10 s. If the file is already new, `lb status` says why it is not in use."

  - name: a certificate expires soon
    interval: 10s
    input_series:
      - { series: 'lb_server_certificate_expiry_timestamp_seconds{instance="a", pool="kv", server="n1"}', values: '86400x25' }
      - { series: 'lb_server_certificate_expires_soon{instance="a", pool="kv", server="n1"}', values: '1x25' }
    alert_rule_test:
      - { eval_time: 1m, alertname: LbCertificateExpires }
      - eval_time: 3m
        alertname: LbCertificateExpires
        exp_alerts:
          - exp_labels: { severity: warning, instance: a, pool: kv, server: n1 }
            exp_annotations:
              summary: "a: the certificate of kv/n1 expires at 1970-01-02 00:00:00 +0000 UTC"
              description: "Renew it, or the server's checks and clients fail. lb sees a new certificate within a minute."
