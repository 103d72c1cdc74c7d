//! Links the listeners of a wildcard and their targets, so that they share their limits.

use std::collections::BTreeMap;

use lb_common::tables::queue::ReservedIndex;
use lb_common::tables::siblings::Siblings;
use lb_config::wildcard_of;

use crate::agent::Agent;

impl Agent {
    /// Returns the elements of SIBLINGS that are not 0.
    pub fn siblings(&self) -> BTreeMap<u32, Siblings> {
        let (mut wildcards, mut lists) = (BTreeMap::new(), BTreeMap::<_, Vec<u32>>::new());
        let mut groups = self.config.wildcard_listeners();
        // The reads of a service in the mode `http` share the limits of servers with its writes.
        for reads in self.config.services.values().filter(|it| it.is_for_reads()) {
            let Some(service) = self.config.services.get(&reads.name.without_address()) else {
                continue;
            };
            let group = match service.is_wildcard {
                true => groups.entry(wildcard_of(service.listen)).or_default(),
                false => groups.entry(service.listen).or_insert(vec![service.listen]),
            };
            group.push(reads.listen);
        }
        for (wildcard, listeners) in groups {
            for service in listeners
                .iter()
                .filter_map(|it| self.installed.services.get(it))
            {
                wildcards.insert(service.id, wildcard);
                lists
                    .entry((wildcard, None))
                    .or_default()
                    .push(ReservedIndex::of_service(service.id).0);
            }
        }
        if wildcards.is_empty() {
            return BTreeMap::new();
        }
        for (&id, target) in &self.installed.targets {
            if let Some(&wildcard) = wildcards.get(&target.service) {
                let list = lists.entry((wildcard, Some((target.server, target.mode))));
                list.or_default().push(ReservedIndex::of_target(id).0);
            }
        }
        let mut siblings = BTreeMap::new();
        for mut list in lists.into_values().filter(|list| list.len() > 1) {
            list.sort_unstable();
            let pairs = list.iter().zip(list[1..].iter().chain([&0]));
            siblings.extend(pairs.map(|(&own, &next)| (own, Siblings::new(list[0], next))));
        }
        siblings
    }
}
