//! Tests of transactions and of the state files.

use std::sync::Arc;

use lb_api::{Change, ChangeRequest, PauseRequest, ResumeRequest};
use lb_common::tables::service::ServiceId;

use super::*;
use crate::layers::PodReports;
use crate::tests::fixtures::{SMALLEST_CONFIG, clock};
use crate::{Answer, KernelTables};

type Files = BTreeMap<StateFile, String>;

struct Host {
    balancer: Balancer,
    files: Files,
    is_failing: bool,
    reports: Vec<Report>,
}

impl Host {
    fn start(text: &str, files: Files) -> Self {
        let mut startup = Startup::new(Config::parse(text).unwrap());
        for (file, content) in &files {
            startup.load(*file, content.as_bytes()).unwrap();
        }
        startup.set_servers(&startup.host_names().0, &PodReports::new());
        startup
            .set_network(HostNetwork::default(), clock())
            .unwrap();
        let tables = KernelTables {
            service_room: ServiceId::CAPACITY,
            ..KernelTables::default()
        };
        let balancer = startup.finish(tables, false, Vec::new(), clock());
        let mut host = Self {
            balancer,
            files,
            is_failing: false,
            reports: Vec::new(),
        };
        host.execute();
        host
    }

    fn execute(&mut self) -> Option<Result<Response, RequestError>> {
        let mut answer = None;
        while let Some(action) = self.balancer.next_action(clock()) {
            match action {
                BalancerAction::Prepare(_) if self.is_failing => {
                    self.balancer.reject_configuration("no memory".into())
                }
                BalancerAction::Save(file, _) if self.is_failing => {
                    self.balancer.handle_unsaved(file, "full".into())
                }
                BalancerAction::Save(file, Some(content)) => drop(self.files.insert(file, content)),
                BalancerAction::Save(file, None) => drop(self.files.remove(&file)),
                BalancerAction::Answer(_, result) => answer = Some(result),
                BalancerAction::Report(report) => self.reports.push(report),
                _ => {}
            }
        }
        answer
    }

    fn request(&mut self, request: Request) -> Result<Response, RequestError> {
        self.balancer.request(request, clock());
        self.execute().unwrap()
    }

    fn set_weight(&mut self, weight: Option<u32>) -> Result<Response, RequestError> {
        let change = match weight {
            Some(weight) => Change::Weight {
                pool: "p".into(),
                server: "n1".into(),
                weight,
            },
            None => Change::Clear {
                pool: None,
                server: None,
            },
        };
        self.request(Request::Change(ChangeRequest {
            change,
            local: false,
        }))
    }

    fn server(&self) -> &lb_config::Server {
        &self.balancer.config().pools["p"].servers[0]
    }
}

#[test]
fn an_override_needs_its_file_and_its_removal_does_not() {
    let mut host = Host::start(SMALLEST_CONFIG, Files::new());
    host.set_weight(Some(7)).unwrap();
    let mut host = Host::start(SMALLEST_CONFIG, host.files);
    host.is_failing = true;
    let unsaved = RequestError::Unsaved(StateFile::Overrides, "full".into());
    assert_eq!(host.set_weight(Some(8)), Err(unsaved));
    assert_eq!(host.server().weight, 7);

    host.set_weight(None).unwrap();
    assert_ne!(host.server().weight, 7);
    let warning = Report::UnsavedUndo(StateFile::Overrides, "full".into());
    assert!(host.reports.contains(&warning));
    host.is_failing = false;
    host.set_weight(None).unwrap();
    assert_eq!(host.files, Files::new());
}

#[test]
fn a_reload_that_the_data_path_rejects_saves_and_reports_nothing() {
    let mut host = Host::start(SMALLEST_CONFIG, Files::new());
    host.set_weight(Some(7)).unwrap();
    let file = Config::parse(&SMALLEST_CONFIG.replace("n1", "n2").replace(".11", ".12")).unwrap();
    let reload = Request::Reload(Box::new(file));
    (host.is_failing, host.reports) = (true, Vec::new());
    assert_eq!(
        host.request(reload.clone()),
        Err(RequestError::Blocked("no memory".into()))
    );
    assert_eq!((host.server().weight, &host.reports[..]), (7, &[][..]));

    host.is_failing = false;
    host.request(reload).unwrap();
    assert!(matches!(host.reports[..], [Report::DroppedOverride(..)]));
    assert_eq!(host.files, Files::new());
}

#[test]
fn an_answer_of_dns_changes_the_servers_of_this_agent_and_the_next() {
    let text = SMALLEST_CONFIG.replace("10.0.0.11", "db.example");
    let mut host = Host::start(&text, Files::new());
    let address = "10.0.0.12:80".parse().unwrap();
    let event = Event::HostResolved {
        host: lb_config::Host::parse("db.example:80").unwrap(),
        report: Ok(Answer {
            addresses: vec![address],
            ttl: crate::TICK,
            complete: true,
            is_from_docker: false,
        }),
    };
    host.balancer.handle_events(clock().now, [event]);
    host.execute();
    assert_eq!(host.server().address, address);
    assert_eq!(Host::start(&text, host.files).server().address, address);
}

#[test]
fn a_start_without_peers_deletes_their_commands() {
    let host = Host::start(SMALLEST_CONFIG, [(StateFile::Peers, "{}".into())].into());
    assert_eq!(host.files, Files::new());
}

#[test]
fn one_request_pauses_and_resumes_several_services_or_none() {
    let text = format!(
        "{SMALLEST_CONFIG}\n[service.t]\nlisten = [\"10.0.0.9:81\", \"10.0.0.9:82\"]\n\
         pool = \"p\"\nroute = \"any\""
    );
    let mut host = Host::start(&text, Files::new());
    let pause = |further: [&str; 2]| {
        Request::Pause(PauseRequest {
            service: "s".into(),
            further_services: further.map(Into::into).into(),
            timeout_ms: 20_000,
            drain: false,
            drain_ms: None,
            local: false,
            handover: true,
        })
    };
    let count_paused = |host: &Host| host.balancer.layers.pauses.handovers().count();
    assert!(host.request(pause(["t", "unknown"])).is_err());
    assert_eq!(count_paused(&host), 0);

    host.reports.clear();
    let Ok(Response::Pause(response)) = host.request(pause(["t", "t.2"])) else {
        panic!("no pause");
    };
    assert_eq!(response.services, ["s", "t", "t.2"].map(Into::into));
    assert_eq!(count_paused(&host), 3);
    let reports = host.reports.iter();
    let events = reports.filter(|report| format!("{report:?}").contains("an operator paused"));
    assert_eq!(events.count(), 2);

    let resume = Request::Resume(ResumeRequest {
        service: "s".into(),
        further_services: response.services[1..].to_vec(),
        local: true,
    });
    assert_eq!(host.request(resume), Ok(Response::Pause(response)));
    assert_eq!(count_paused(&host), 0);
}

/// The content of `pauses.json`, in the format of the first release that has `lb pause`.
const STORED_PAUSES: &str = r#"{
  "s": {
    "since_unix_ms": 4000000000000,
    "timeout_ms": 30000,
    "drain": true
  }
}"#;

#[test]
fn the_next_agent_loads_saved_pauses() {
    let mut host = Host::start(
        SMALLEST_CONFIG,
        [(StateFile::Pauses, STORED_PAUSES.into())].into(),
    );
    let pause = host.balancer.config().services["s"].pause.unwrap();
    assert!(pause.reset_at.is_some());
    // An older release still finds its fields.
    let saved = state_file::to_json(&host.balancer.layers.pauses);
    assert!(
        STORED_PAUSES.lines().all(|line| saved.contains(line)),
        "{saved}"
    );
    let next = Host::start(SMALLEST_CONFIG, [(StateFile::Pauses, saved)].into());
    assert_eq!(next.balancer.layers.pauses, host.balancer.layers.pauses);
    host.request(Request::Resume(ResumeRequest {
        service: "s".into(),
        further_services: Vec::new(),
        local: false,
    }))
    .unwrap();
    assert_eq!(host.files, Files::new());
}

/// Returns a file with `count` services on all addresses, for one server of a system.
fn wildcard_file(server: &str, count: u16) -> String {
    let services = (1..=count).map(|port| {
        format!("service.s{port} = {{ listen = '*:{port}', pool = 'p', route = 'leader', mode = 'proxy' }}\n")
    });
    let services = String::from_iter(services);
    format!("hook = 'none'\npool.p = {{ system = 'raft', server = '{server}' }}\n{services}")
}

#[test]
fn all_services_share_the_rules_for_private_clients() {
    let mut host = Host::start(&wildcard_file("10.0.0.1:8080", 4096), Files::new());
    let tables = host.balancer.agent.installed();
    assert_eq!(tables.services.len(), 4096);
    assert!(
        tables
            .services
            .values()
            .all(|it| it.settings.allows_private)
    );
    assert_eq!(tables.rules.len(), 9);

    let own = std::net::IpAddr::from([203, 0, 113, 1]);
    host.balancer.set_own_addresses(vec![own], clock());
    host.execute();
    let private = ServiceId::PRIVATE;
    assert!(
        host.balancer
            .agent
            .installed()
            .rule_for(private, own)
            .is_some()
    );
}

#[test]
fn all_services_fit_the_tables_at_the_cost_of_their_loopback_address() {
    let file = |count| wildcard_file("10.0.0.1:8080", count);
    let mut host = Host::start(&file(1), Files::new());
    let own = std::net::IpAddr::from([10, 0, 0, 5]);
    host.balancer.set_own_addresses(vec![own], clock());
    host.execute();
    assert!(!host.reports.contains(&Report::OmittedAddresses));

    let reload = Request::Reload(Box::new(Config::parse(&file(4095)).unwrap()));
    host.request(reload).unwrap();
    assert!(host.reports.contains(&Report::OmittedAddresses));
    let listeners = host.balancer.agent.installed().services.keys();
    assert_eq!(listeners.filter(|it| it.ip() == own).count(), 4095);
}

#[test]
fn the_private_rules_that_release_0_8_has_written_for_each_service_are_replaced() {
    let file = wildcard_file("10.0.0.1:8080", 1);
    let new = Host::start(&file, Files::new());
    let new = new.balancer.agent.installed();
    let mut old = new.clone();
    let service = old.services.values_mut().next().unwrap();
    service.settings.allows_private = false;
    let rules = new.rules.iter();
    old.rules = rules
        .map(|(&(_, prefix), &access)| ((service.id, prefix), access))
        .collect();

    let mut startup = Startup::new(Config::parse(&file).unwrap());
    startup
        .set_network(HostNetwork::default(), clock())
        .unwrap();
    let mut balancer = startup.finish(old, true, Vec::new(), clock());
    while balancer.next_action(clock()).is_some() {}
    let adopted = balancer.agent.installed();
    assert_eq!(adopted.rules, new.rules);
    assert!(
        adopted
            .services
            .values()
            .all(|it| it.settings.allows_private)
    );
}

#[test]
fn the_saved_addresses_of_a_name_decide_the_default_of_allow() {
    let is_private = |address: &[&str]| {
        let mut file = Config::parse(&wildcard_file("db.example:8080", 1)).unwrap();
        let mut layers = crate::layers::Layers::new(file.clone());
        let found = address.iter().map(|it| it.parse().unwrap()).collect();
        let named = &mut file.pools.get_mut("p").unwrap().host_servers[0];
        named.addresses = named.addresses.update(&found);
        layers.update_hosts(&file);
        // DNS fails during a reload.
        layers.file = Arc::new(Config::parse(&wildcard_file("db.example:8080", 1)).unwrap());
        layers.update_hosts(&layers.with_host_names());
        layers.effective(clock()).services["s1"]
            .rules
            .allows_private
    };
    assert!(is_private(&[]));
    assert!(is_private(&["10.0.0.1:8080"]));
    assert!(is_private(&["10.0.0.1:8080", "[2001:db8::1]:8080"]));
    assert!(!is_private(&["203.0.113.7:8080"]));
}

#[test]
fn a_server_that_is_added_at_run_time_can_close_a_service_but_not_open_it() {
    let (private, public) = ("10.0.0.1:8080", "203.0.113.1:8080");
    for (first, added, expected) in [
        (private, public, true),
        (public, private, true),
        (public, "203.0.113.2:8080", false),
    ] {
        let mut host = Host::start(&wildcard_file(first, 1), Files::new());
        let change = Change::Add {
            pool: "p".into(),
            server: "added".into(),
            address: lb_config::Endpoint::parse(added, None).unwrap(),
            weight: None,
            check_port: None,
            max_connections: None,
        };
        let local = false;
        host.request(Request::Change(ChangeRequest { change, local }))
            .unwrap();
        let mut services = host.balancer.agent.installed().services.values();
        assert!(
            services.all(|it| it.settings.allows_private == expected),
            "{first} {added}"
        );
    }
}
