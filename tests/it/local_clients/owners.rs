//! Tests firewall rules that only let some users reach the servers, or the loopback interface. The agent
//! has the restrictions of `lb.service`.

use std::process::Command;
use std::time::Duration;

use lb_tests::balancer::DataPath;
use lb_tests::balancer::unit::{USER, settings};
use lb_tests::lab::firewall;
use lb_tests::privilege::has_requirements;
use rustix::process::Uid;
use rustix::thread::set_thread_res_uid;

use super::waiting::{expect_answer, send_request};
use super::*;
use crate::queue::QUEUE;

/// The user that the rules restrict.
const STRANGER: u32 = 61_900;
const DIRECT_NOTE: &str = "connect directly to the servers of";
const WARNING: &str = "bypass a firewall rule for users or cgroups";

/// Returns a table that rejects the stranger's packets if they also meet the `conditions`.
fn reject_stranger(conditions: &str) -> String {
    format!(
        "table inet owners {{ chain output {{ type filter hook output priority 0; \
         {conditions} meta l4proto tcp meta skuid {STRANGER} reject with tcp reset; }}; }}"
    )
}

fn lab_with(rules: &str) -> Lab {
    let lab = Lab::new(&Spec::for_test(2)).unwrap();
    firewall::load(lab.balancer(), rules).unwrap();
    lab
}

/// Starts `lb` with a NIC, so that local clients use the proxy by default.
fn start(lab: Lab, cgroup: &Cgroup, service_settings: &str) -> Site {
    let builder = Site::builder().lab(lab).with_descriptor_store();
    builder.start_with(|configuration| {
        configuration.top = format!("cgroup = {:?}", cgroup.path());
        configuration.write_service = service_settings.to_owned();
    })
}

impl Site {
    fn request_as(&self, user: u32) -> Result<u64, Failure> {
        self.lab.balancer().enter(|| {
            let user = Uid::from_raw(user);
            set_thread_res_uid(user, user, user).unwrap();
            request_node_id(WRITE)
        })
    }

    fn expect_only_root_is_served(&self) {
        assert_eq!(self.request_as(STRANGER), Err(Failure::Refused));
        assert_eq!(self.request_as(0), Ok(1));
    }

    fn status_has(&self, text: &str) -> bool {
        self.lb_output(&["status"]).contains(text)
    }
}

#[test]
fn a_user_whom_the_firewall_keeps_from_the_servers_is_refused_from_the_start() {
    privileged!(LocalClients);
    let cgroup = Cgroup::enter().unwrap();
    let mut site = start(lab_with(&reject_stranger("oifname eth0")), &cgroup, QUEUE);
    site.expect_only_root_is_served();
    assert!(site.status_has(DIRECT_NOTE));

    site.restart();
    site.expect_only_root_is_served();

    // A client that waits would get its server through the proxy.
    site.lb_output(&["pause", WRITE_SERVICE, "--timeout", "1m"]);
    assert_eq!(site.request_as(STRANGER), Err(Failure::Refused));
    site.lb_output(&["resume", WRITE_SERVICE]);
    site.wait_for_queue();
    site.depose(2);
    assert_eq!(site.request_as(STRANGER), Err(Failure::Refused));
}

mod variants {
    use super::*;

    #[test]
    fn a_later_rule_applies_until_it_is_removed() {
        privileged!(LocalClients);
        let cgroup = Cgroup::enter().unwrap();
        let mut site = start(lab_with(&reject_stranger("tcp dport 25")), &cgroup, "");
        let host = site.lab.balancer().clone();
        let mut proxied = send_request(&host, WRITE);
        expect_answer(&mut proxied, 1);
        site.wait_for_proxied(1);

        firewall::load(&host, &reject_stranger("oifname eth0")).unwrap();
        site.wait_for_firewall(|site| site.status_has(DIRECT_NOTE));
        site.expect_only_root_is_served();
        proxied.request("GET", "/whoami", None).unwrap();

        firewall::load(&host, "delete table inet owners").unwrap();
        site.wait_for_firewall(|site| !site.status_has(DIRECT_NOTE));
        let mut client = send_request(&host, WRITE);
        expect_answer(&mut client, 1);
        site.wait_for_proxied(2);
    }

    impl Site {
        /// Waits for the next read of the firewall. On a busy machine, the pause before it is long.
        fn wait_for_firewall(&self, condition: impl Fn(&Self) -> bool) {
            assert!(wait_until(Duration::from_mins(10), || condition(self)));
        }
    }

    #[test]
    fn a_user_who_may_not_use_loopback_is_served() {
        privileged!(LocalClients);
        let cgroup = Cgroup::enter().unwrap();
        let site = start(lab_with(&reject_stranger("oif lo")), &cgroup, "");
        assert_eq!(site.request_as(STRANGER), Ok(1));
    }

    #[test]
    fn the_file_can_ask_for_the_proxy_and_the_mode_proxy_has_a_warning() {
        privileged!(LocalClients);
        let cgroup = Cgroup::enter().unwrap();
        for (key, warns) in [("local_clients", false), ("mode", true)] {
            let lab = lab_with(&reject_stranger("oifname eth0"));
            let site = start(lab, &cgroup, &format!("{key} = \"proxy\""));
            assert!(wait_until(WAIT_TIMEOUT, || site.request_as(STRANGER) == Ok(1)));
            assert_eq!(site.status_has(WARNING), warns, "{key}");
        }
    }

    #[test]
    fn without_a_kernel_program_the_status_warns() {
        privileged!(LocalClients);
        let builder = Site::on(DataPath::Proxy).lab(lab_with(&reject_stranger("oifname eth0")));
        let site = builder.start();
        assert!(wait_until(WAIT_TIMEOUT, || site.status_has(WARNING)));
    }

    #[test]
    fn without_an_interface_a_user_cannot_wait_but_a_container_can() {
        privileged!(LocalClients);
        let builder = Site::builder().lab(lab_with(&reject_stranger("oifname eth0")));
        let builder = builder.local_clients_only();
        let mut site = builder.start_with(|it| it.write_service = QUEUE.to_owned());
        site.wait_for_queue();
        site.depose(2);
        assert_eq!(site.request_as(STRANGER), Err(Failure::Refused));
        let mut container = send_request(site.lab.client(), WRITE);
        site.set_role(2, ReportedRole::leader(2));
        expect_answer(&mut container, 2);
    }
}

mod examples {
    use super::*;

    #[test]
    fn the_rules_of_both_variants_of_iptables_apply() {
        privileged!(LocalClients);
        if !has_requirements(&["iptables-nft", "iptables-legacy"]) {
            return;
        }
        let cgroup = Cgroup::enter().unwrap();
        let chgrp = settings("ExecStartPre").find(|line| line.contains("chgrp"));
        let chgrp = chgrp.unwrap()["-+".len()..].replace(" lb ", &format!(" {USER} "));
        for program in ["iptables-nft", "iptables-legacy"] {
            let lab = Lab::new(&Spec::for_test(2)).unwrap();
            let script = format!(
                "{program} --wait -A OUTPUT -o eth0 -p tcp -m owner --uid-owner {STRANGER} \
                 -j REJECT --reject-with tcp-reset && ({chgrp} || true)"
            );
            let output = lab
                .balancer()
                .output(Command::new("sh").args(["-c", &script]));
            assert!(output.as_ref().unwrap().status.success(), "{output:?}");
            start(lab, &cgroup, "").expect_only_root_is_served();
        }
    }
}
