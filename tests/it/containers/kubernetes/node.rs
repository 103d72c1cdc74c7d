//! A Kubernetes cluster with one node, in an enclosure. As in kind, the node has its own cgroup
//! namespace.

use std::ops::Deref;
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::containers::{Enclosure, Image, MachineState, TIMEOUT, lb_image};
use lb_tests::lab::address::BALANCER;
use lb_tests::lab::firewall;
use lb_tests::wait::{pause, wait_for};

use super::FILES;

const MANUAL: &str = concat!(
    include_str!("../../../../docs/guides/kubernetes.md"),
    include_str!("../../../../docs/reference/containers.md")
);
const PKI: &str = "/etc/kubernetes/pki";
const ACCOUNT: &str = "--kubeconfig /etc/kubernetes/super-admin.conf";
/// The address in `deploy/kubernetes/apiserver/lb.toml`.
pub const API_ADDRESS: &str = "192.0.2.1";

pub struct Node {
    enclosure: Enclosure,
    machine: MachineState,
    started: Instant,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    pub name: String,
    pub address: String,
}

impl Deref for Node {
    type Target = Enclosure;

    fn deref(&self) -> &Enclosure {
        &self.enclosure
    }
}

impl Node {
    /// Starts the node, with the image of `lb` and the image that `build_image` returns.
    pub fn start(build_image: fn(&Enclosure) -> String) -> Self {
        let node = Self {
            machine: MachineState::read().unwrap(),
            enclosure: Enclosure::start().unwrap(),
            started: Instant::now(),
        };
        // The firewall of a node must let its pods reach the API server.
        let allow_pods = "insert rule inet lab input ip saddr 10.244.0.0/16 accept";
        firewall::load(node.network(), allow_pods).unwrap();
        thread::scope(|scope| {
            scope.spawn(|| node.start_runtime(build_image));
            node.start_control_plane();
        });
        node.start_daemon(
            "kubelet",
            &format!(
                "kubelet --config {FILES}/node/kubelet.yaml --node-ip {BALANCER} \
                 --kubeconfig /etc/kubernetes/kubelet.conf"
            ),
        );
        // With 0, kube-proxy does not set the size of the machine's conntrack table.
        let options = "--proxy-mode nftables --conntrack-max-per-core 0 --oom-score-adj 0";
        node.start_daemon("kube-proxy", &format!("kube-proxy {ACCOUNT} {options}"));
        node.wait_for(&format!("kubectl apply -f {FILES}/node/dns.yaml"));
        node.run("kubectl -n kube-system wait --for condition=Ready pod/dns --timeout 5m");
        node
    }

    fn start_runtime(&self, build_image: fn(&Enclosure) -> String) {
        let containerd = format!("containerd --config {FILES}/node/containerd.toml");
        self.start_daemon("containerd", &containerd);
        let pause = Image::new(self).build("pause:local", &["sleep", "inf"]);
        let dns = Image::new(self).program("coredns");
        let dns = dns.run(&format!("cp {FILES}/node/Corefile ."));
        let dns = dns.build("coredns:local", &["coredns"]);
        self.wait_for("ctr version");
        for image in [pause, dns, lb_image(), build_image(self)] {
            self.run(&format!("ctr -n k8s.io images import {image}"));
        }
    }

    fn start_control_plane(&self) {
        self.start_daemon("etcd", "etcd --data-dir /run/etcd");
        // Without a version, kubeadm would ask the internet for the latest one.
        self.run(&format!(
            "version=$(kubeadm version -o short | grep -o '^v[0-9.]*')
             phase() {{ kubeadm init phase \"$@\" --kubernetes-version $version; }}
             phase certs ca
             phase certs apiserver --apiserver-cert-extra-sans {API_ADDRESS}
             phase certs apiserver-kubelet-client
             kubeadm init phase certs sa
             phase kubeconfig super-admin
             phase kubeconfig kubelet
             mkdir /etc/kubernetes/manifests
             install -D /etc/kubernetes/super-admin.conf ~/.kube/config"
        ));
        self.start_api_server();
        let options = format!("{ACCOUNT} --leader-elect=false --secure-port 0");
        self.start_daemon("scheduler", &format!("kube-scheduler {options}"));
        self.start_daemon(
            "controllers",
            &format!(
                "kube-controller-manager {options} --root-ca-file {PKI}/ca.crt \
                 --service-account-private-key-file {PKI}/sa.key"
            ),
        );
    }

    /// Starts the API server, and waits until it is ready.
    pub fn start_api_server(&self) {
        let files = [
            ("client-ca-file", "ca.crt"),
            ("tls-cert-file", "apiserver.crt"),
            ("tls-private-key-file", "apiserver.key"),
            ("kubelet-client-certificate", "apiserver-kubelet-client.crt"),
            ("kubelet-client-key", "apiserver-kubelet-client.key"),
            ("service-account-key-file", "sa.pub"),
            ("service-account-signing-key-file", "sa.key"),
        ];
        let files = files.map(|(option, file)| format!(" --{option} {PKI}/{file}"));
        let command = "kube-apiserver --etcd-servers http://127.0.0.1:2379 \
             --authorization-mode Node,RBAC --service-cluster-ip-range 10.96.0.0/12 \
             --service-account-issuer https://kubernetes.default.svc";
        self.start_daemon("api-server", &(command.to_owned() + &files.concat()));
        self.wait_for(&format!(
            "curl -fsS --cacert {PKI}/ca.crt https://{BALANCER}:6443/readyz"
        ));
    }

    /// Prints the name of the next scenario, so that the output of a failed test shows it.
    pub fn scenario(&self, name: &str) {
        println!("{:4} s: {name}", self.started.elapsed().as_secs());
    }

    /// Runs lines that are in the manual, and returns their output.
    #[track_caller]
    pub fn run_from_manual(&self, lines: &str) -> String {
        for line in lines.lines().map(str::trim) {
            assert!(MANUAL.contains(line), "the manual lacks: {line}");
        }
        self.run(lines)
    }

    /// Calls `poll` about once per second, until it returns a value or the timeout has passed.
    pub fn wait_until<T>(&self, mut poll: impl FnMut() -> Option<T>) -> Option<T> {
        wait_for(TIMEOUT, || {
            poll().or_else(|| {
                pause(Duration::from_millis(700));
                None
            })
        })
    }

    /// Returns the pods that have an address and are not terminating, in the order of their names.
    pub fn pods(&self, selection: &str) -> Vec<Pod> {
        let fields = "{.metadata.name} {.status.podIP} {.metadata.deletionTimestamp}";
        let list = self.wait_for(&format!(
            r#"kubectl get pods {selection} -o jsonpath='{{range .items[*]}}{fields}{{"\n"}}{{end}}'"#
        ));
        let pod = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [name, address] => Some(Pod {
                name: name.to_owned(),
                address: address.to_owned(),
            }),
            _ => None,
        };
        list.lines().filter_map(pod).collect()
    }

    /// Sends a signal to all processes of a pod's container.
    pub fn signal(&self, pod: &Pod, signal: &str) {
        self.run(&format!(
            "id=$(kubectl get pod {} -o jsonpath='{{..containerStatuses[0].containerID}}')
             ctr -n k8s.io tasks kill --all --signal {signal} ${{id#containerd://}}",
            pod.name
        ));
    }

    /// Returns the programs on the node's cgroup, and the pins.
    pub fn kernel_state(&self) -> String {
        self.run("bpftool cgroup show /sys/fs/cgroup; find /sys/fs/bpf -mindepth 1")
    }

    /// Ends the node, and checks that the machine was unchanged before and after that.
    pub fn stop(self) {
        self.scenario("the machine is unchanged");
        let before = self.machine.clone();
        assert_eq!(MachineState::read().unwrap(), before);
        drop(self);
        assert_eq!(MachineState::read().unwrap(), before);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if thread::panicking() {
            let report = self.try_run(
                "kubectl get pods -A -o wide --request-timeout 20s || true
                 tail -v -n 25 /var/log/pods/*/*/*.log | cut -c -300",
            );
            eprintln!("{}", String::from_utf8_lossy(&report.stdout));
        }
    }
}
