# Suppresses alerts of lb if another alert already reports the cause. Copy `inhibit_rules`
# to the configuration of Alertmanager. `amtool check-config alertmanager.yml` checks them.
route: { receiver: operators }
receivers: [{ name: operators }]

inhibit_rules:
  # Without a leader, the checks of healthy servers can fail, too.
  - source_matchers: [alertname = LbNoLeader]
    target_matchers: [alertname =~ "LbServerDown|LbServerFlaps|LbLeaderChanges"]
    equal: [instance, pool]

  # A service without a server rejects all clients.
  - source_matchers: [alertname = LbNoTarget]
    target_matchers: [alertname =~ "LbMostRefused|LbRequestsFail"]
    equal: [instance, service]
  - source_matchers: [alertname = LbNoTarget]
    target_matchers: [alertname = LbConnectionsRefused, reason = no_target]
    equal: [instance, service]
