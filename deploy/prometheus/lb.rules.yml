# Alerts for lb. Each description says what to do. docs/guides/monitoring.md shows how to load them.
# `promtool test rules lb.rules.test.yml` tests them.
# The comment behind a name is for the manual: `cargo xtask docs`.
#
# Alerts about rejected connections use the rate over two minutes, so that they also fire if connections
# are only rejected between some scrapes. The scrape interval must not be longer than one minute.
groups:
  - name: lb
    rules:
      - alert: LbAgentGone # the agent does not answer, so leader changes are not noticed
        expr: up{job="lb"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the agent of lb does not answer"
          description: "After a crash, the kernel path still forwards, but the proxy serves no connections. Leader changes and failed servers are not noticed. Check `systemctl status lb` and the log."

      - alert: LbProblem # clients cannot reach the VIPs because of a problem on the balancer
        expr: lb_problems > 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: clients cannot reach the VIPs because of a problem on this host"
          description: "The first lines of `lb status` show the problem."

      - alert: LbAgentUnhealthy # the agent is slow, and failovers can be late
        expr: lb_loop_delay_seconds > 1 or lb_log_blocked == 1 or process_open_fds{job="lb"} / process_max_fds{job="lb"} > 0.9
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the agent of lb is slow, its log is blocked, or it has almost no free file descriptors"
          description: "Failovers can be late. Check the load of the host, `lb status`, and the program that reads the agent's log."

      - alert: LbReloadFailed # the last reload failed, and the previous configuration is still in use
        expr: lb_reload_failed == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the last reload of lb failed, and the previous configuration is still in use"
          description: "`lb status` shows the first error, and `lb check` all of them. After a reboot, the agent does not start with this file."

      - alert: LbPodsUnknown # `lb` cannot read the pods of a pool
        expr: lb_pool_pods_unknown == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: lb does not know the current pods of {{ $labels.pool }}"
          description: "A new pod gets no connections, even if it leads. `lb status` shows the reason."

      - alert: LbCannotSeeFailover # no server of a cluster can be checked
        expr: lb_pool_unchecked > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: lb cannot see a failover of {{ $labels.pool }}"
          description: "No server can be checked, so a replaced leader could keep the writes. `lb status` shows the reason."

      - alert: LbWritesStop # the checks are rejected, so the writes of a pool will stop, or have stopped
        expr: lb_pool_writes_stop_seconds >= 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the writes of {{ $labels.pool }} {{ if gt $value 0.0 }}stop in {{ $value | humanizeDuration }}{{ else }}have stopped{{ end }}"
          description: "Correct the password, token or certificate of the checks. `check.unchecked_timeout` sets this limit."

      - alert: LbLoginRejected # a server rejects the login of the checks
        expr: lb_pool_rejected_logins > 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: a server of {{ $labels.pool }} rejects the login of lb"
          description: "Correct the password, token or certificate of the checks. `lb status` shows the answer."

      - alert: LbAgentRestarts # the agent restarts again and again
        expr: changes(process_start_time_seconds{job="lb"}[15m]) > 2
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the agent of lb has started {{ $value }} times in 15 minutes"
          description: "Each crash ends the connections of the proxy; those of the kernel path continue. The log of the agent shows why it stops."

      - alert: LbNoLeader # a pool has no leader, and writes fail
        expr: lb_pool_has_leader == 0
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: pool {{ $labels.pool }} has no leader, and writes fail"
          description: "`lb status` shows the reason for the pool, and `lb explain SERVER` the reason for each server."

      - alert: LbLeaderChanges # the leader changes often
        expr: increase(lb_pool_leader_changes_total[15m]) > 3
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: pool {{ $labels.pool }} changes its leader often"
          description: "`lb events --pool {{ $labels.pool }}` shows each change, its reason, and the time without a leader."

      - alert: LbNoTarget # a service has no available server
        expr: lb_service_status{state="no-target"} == 1
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: service {{ $labels.service }} has no available server for its clients"
          description: "`lb status` shows the servers of its pool, and `lb explain SERVER` why a server gets no connections."

      - alert: LbMostRefused # a service rejects more connections than it accepts, not counting rejections by access rules or per-client limits
        expr: sum by (instance, service) (rate(lb_service_refused_total{reason!~"denied|source_.*"}[2m])) > 0.1 > on (instance, service) rate(lb_service_connections_total[2m])
        for: 10s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: service {{ $labels.service }} rejects more connections than it accepts"
          description: "The alert LbConnectionsRefused, the query `rate(lb_service_refused_total[1m]) > 0` and `lb stats` show the reasons. What to do: docs/guides/troubleshooting.md and docs/reference/verdicts.md."

      # The agent decides these two, and ignores the seconds around an election. The usual failure is no
      # label, because each change of it would be a new alert.
      - alert: LbRequestsFail # over a tenth of the requests of a service fail
        expr: lb_service_failing == 1
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }}: requests of {{ $labels.service }} fail{{ range printf "lb_service_usual_failure{instance=%q,service=%q}" $labels.instance $labels.service | query }}, mostly with {{ .Labels.failure }}{{ end }}'
          description: "`lb status` shows how many fail, and at which server. What to do: docs/guides/troubleshooting.md."

      - alert: LbRequestsFailAtServer # over a tenth of the requests fail at one server, even if repeats hide that
        expr: lb_target_failing == 1
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }}: requests of {{ $labels.service }} fail at {{ $labels.server }}{{ range printf "lb_target_usual_failure{instance=%q,service=%q,server=%q}" $labels.instance $labels.service $labels.server | query }}, mostly with {{ .Labels.failure }}{{ end }}'
          description: "The server keeps its requests while its checks pass. See its log, and `lb explain {{ $labels.server }}`."

      # The value is the number of servers of the pool that are UP.
      - alert: LbServerDown # a server is DOWN
        expr: (lb_server_status{state="DOWN"} == 1) * on (instance, pool) group_left () sum by (instance, pool) (lb_server_status{state="UP"})
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.pool }}/{{ $labels.server }} is DOWN"
          description: "{{ if eq $value 0.0 }}No server of its pool is UP.{{ else if eq $value 1.0 }}Only one server of its pool is UP.{{ else }}{{ $value }} servers of its pool are UP; a cluster with elections needs more than half.{{ end }} `lb explain {{ $labels.pool }}/{{ $labels.server }}` shows its last check."

      - alert: LbCertificateExpires # the certificate of a server expires soon, or has expired
        expr: lb_server_certificate_expiry_timestamp_seconds and lb_server_certificate_expires_soon == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the certificate of {{ $labels.pool }}/{{ $labels.server }} expires at {{ $value | humanizeTimestamp }}"
          description: "Renew it, or the server's checks and clients fail. lb sees a new certificate within a minute."

      - alert: LbOwnCertificateExpires # a certificate of a service or of the web port expires soon, or has expired
        expr: lb_certificate_expiry_timestamp_seconds and lb_certificate_expires_soon == 1
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.key }}{{ with $labels.service }} of {{ . }}{{ end }} expires at {{ $value | humanizeTimestamp }}"
          description: "Renew its file; lb uses it within 10 s. If the file is already new, `lb status` says why it is not in use."

      - alert: LbPathBroken # the kernel path does not reach a server
        expr: lb_server_path_broken == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the kernel path does not reach {{ $labels.pool }}/{{ $labels.server }} from {{ $labels.source }}"
          description: "The server answers the host's own connections, so a firewall drops that source address or its ports, or the host has an SNAT rule that the kernel path bypasses. `lb status` says whether the proxy serves meanwhile. See docs/guides/path-check.md."

      # Without a leader, checks of healthy servers can fail, too. LbNoLeader and LbLeaderChanges
      # report that.
      - alert: LbServerFlaps # a server changes between UP and DOWN
        expr: increase(lb_server_state_changes_total[15m]) > 5 unless on (instance, pool) increase(lb_pool_leaderless_seconds_total[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $labels.pool }}/{{ $labels.server }} changes often between UP and DOWN"
          description: "Its checks fail from time to time. Check its load, and the `timeout` of the checks. Until that is solved, `lb drain {{ $labels.pool }}/{{ $labels.server }}` stops new connections to it. Do not drain a leader: writes would fail."

      - alert: LbPeerGone # connections are not replicated to another balancer
        expr: lb_peer_up == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: connections are not replicated to the balancer {{ $labels.peer }}"
          description: "Open connections would not survive a move of the VIPs to that balancer. `lb status` shows the reason."

      - alert: LbPeerConfigurationDiffers # another balancer has a different configuration
        expr: lb_peer_configuration_differs == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the balancer {{ $labels.peer }} has a different configuration"
          description: "`lb status` names the tables that differ. Copy one file to all balancers, and run `lb reload` on each."

      - alert: LbPeerLeaderDiffers # another balancer sees a different leader
        expr: lb_peer_leader_differs == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: the balancer {{ $labels.peer }} sees a different leader"
          description: "Writes could fail after a move of the VIPs. Compare the checks in `lb status` on both hosts."

      - alert: LbConnectionsWouldBeLost # many connections would not survive a failure of their balancer
        expr: sum by (instance, peer, reason) (lb_peer_connections_missing) > on (instance, peer) group_left () (0.01 * lb_peer_connections_replicated)
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: {{ $value }} connections would not survive a move of the VIPs to {{ $labels.peer }}"
          description: "The reason: {{ $labels.reason }}. See docs/guides/high-availability.md."

      - alert: LbTableNearlyFull # the connection table is 90 % full
        expr: lb_table_used_ratio{table="connections"} > 0.9
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }}: the connection table is {{ $value | humanizePercentage }} full"
          description: "If it is full, new connections are rejected. `topk(5, lb_target_current_connections)` shows the services with the most connections, and `lb flows --service SERVICE --sort idle` their clients. `source.connections` limits the new connections of each client, and `lb reset ADDRESS` ends its open ones. A larger `limits.connections` needs a stop and a start of the agent, which ends all connections: docs/guides/changes.md, docs/guides/sizing.md."

      - alert: LbConnectionsRefused # a service rejects connections
        expr: sum by (instance, service, reason) (rate(lb_service_refused_total{reason!~"denied|source_.*"}[2m])) > 0.1
        for: 30s
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }}: service {{ $labels.service }} rejects connections: {{ $labels.reason }}"
          description: "What to do: docs/guides/troubleshooting.md and docs/reference/verdicts.md."
