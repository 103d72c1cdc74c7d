//! Tests a host on which addresses keep changing, as with many containers.

use std::thread;

use lb_host::network::nics::Nics;
use lb_tests::lab::{Lab, Spec, ip};
use lb_tests::privileged;

const PAIRS: usize = 40;
const CHANGES: usize = 2000;

#[test]
fn the_interfaces_are_read_whole_while_addresses_change() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let host = lab.balancer();
    // The kernel only interrupts a list that needs several messages.
    let links = (0..PAIRS).map(|pair| format!("link add a{pair} type veth peer name b{pair}"));
    let addresses =
        (0..1000).map(|n| format!("address add 198.18.{}.{}/32 dev a0", n / 250, n % 250));
    ip::batch(host.name(), &Vec::from_iter(links.chain(addresses))).unwrap();
    let changes = ["add", "del"].map(|verb| format!("address {verb} 198.19.0.1/32 dev b0"));
    let changes = Vec::from_iter(changes.into_iter().cycle().take(CHANGES));
    thread::scope(|scope| {
        let changer = scope.spawn(|| ip::batch(host.name(), &changes).unwrap());
        while !changer.is_finished() {
            let nics = host.enter(|| tokio::runtime::Runtime::new()?.block_on(Nics::read()));
            let (nics, name) = (nics.unwrap(), ["a0".to_owned()]);
            assert_eq!(nics.named(&name).next().unwrap().1.addresses.len(), 1000);
        }
    });
}
