---
# The unit of keepalived needs `kill` from procps for a reload.
- name: Install keepalived
  ansible.builtin.apt:
    name: [keepalived, procps]
    install_recommends: false
    cache_valid_time: 3600

- name: Copy the package of lb
  ansible.builtin.copy:
    src: "{{ lb_package }}"
    dest: /var/cache/lb.deb
    mode: "0644"

# An upgrade restarts the agent, so only one host is upgraded at a time.
- name: Install lb
  ansible.builtin.apt:
    deb: /var/cache/lb.deb
  throttle: 1

- name: Write the key of the balancers
  ansible.builtin.copy:
    content: "{{ lb_peers_key }}\n"
    dest: /etc/lb/peers.key
    owner: root
    group: lb
    mode: "0640"
  diff: false
  notify: Restart lb

# pg_hba.conf may rely on the addresses that the servers see, so an installation keeps its setting.
- name: Look for direct delivery in the installed lb.toml
  ansible.builtin.find:
    paths: /etc/lb
    patterns: lb.toml
    contains: ^\s*delivery\s*=\s*["']direct
  register: lb_direct_search

- name: Write lb.toml
  ansible.builtin.template:
    src: "{{ lb_template }}"
    dest: /etc/lb/lb.toml
    owner: root
    group: lb
    mode: "0640"
    validate: lb check --host -f %s
  notify: Restart lb

- name: Generate the configuration of keepalived
  ansible.builtin.command: lb init --keepalived
  register: lb_keepalived
  changed_when: false
  check_mode: false

- name: Tell keepalived which balancer it runs on
  ansible.builtin.lineinfile:
    path: /etc/default/keepalived
    regexp: ^DAEMON_ARGS=
    line: DAEMON_ARGS="-i {{ lb_address }}"
  notify: Restart keepalived

- name: Write keepalived.conf
  ansible.builtin.copy:
    content: "{{ lb_keepalived.stdout }}\n"
    dest: /etc/keepalived/keepalived.conf
    mode: "0644"
    backup: true
    validate: keepalived -t -i {{ lb_address }} -f %s
  notify: Reload keepalived

- name: Apply the changes
  ansible.builtin.meta: flush_handlers

- name: Start lb and keepalived, now and at boot
  ansible.builtin.systemd_service:
    name: "{{ item }}"
    state: started
    enabled: true
  loop: [lb, keepalived]

- name: Wait until lb is ready
  ansible.builtin.command: lb ready
  register: lb_ready
  until: lb_ready.rc == 0
  retries: 60
  delay: 1
  changed_when: false
