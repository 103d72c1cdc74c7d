//! Finds the clients with the most connections. Needs little memory, however many clients there
//! are.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;

/// Maximum number of clients in the table. Up to this number, the counts are exact. With more
/// clients, those with few connections are dropped (Misra-Gries algorithm). A count is then too low
/// by at most the total number of connections divided by this constant.
const MAX_CLIENTS: usize = 4096;

/// Clients with their numbers of connections.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopClients(HashMap<IpAddr, u64>);

impl TopClients {
    /// Counts a connection of `client`.
    pub fn add(&mut self, client: IpAddr) {
        if let Some(count) = self.0.get_mut(&client) {
            *count += 1;
        } else if self.0.len() < MAX_CLIENTS {
            self.0.insert(client, 1);
        } else {
            self.0.retain(|_, count| {
                *count -= 1;
                *count > 0
            });
        }
    }

    /// Returns the `limit` clients with the most connections, and their counts.
    pub fn top(&self, limit: usize) -> Vec<(IpAddr, u64)> {
        let mut clients: Vec<_> = self
            .0
            .iter()
            .map(|(client, count)| (*client, *count))
            .collect();
        clients.sort_unstable_by_key(|&(client, count)| (Reverse(count), client));
        clients.truncate(limit);
        clients
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn client(number: usize) -> IpAddr {
        Ipv4Addr::from(number as u32).into()
    }

    #[test]
    fn few_clients_are_counted_exactly() {
        let mut clients = TopClients::default();
        for number in (0..MAX_CLIENTS).chain([7, 9, 7]) {
            clients.add(client(number));
        }
        let expected_top = [(client(7), 3), (client(9), 2), (client(0), 1)];
        assert_eq!(clients.top(3), expected_top);
    }

    #[test]
    fn a_client_with_many_connections_is_found_among_any_number() {
        let mut clients = TopClients::default();
        let total = 50 * MAX_CLIENTS;
        for number in 0..total {
            clients.add(client(number + 1));
            if number % 10 == 0 {
                clients.add(client(0));
            }
        }
        let (first, count) = clients.top(1)[0];
        let expected = total.div_ceil(10);
        assert_eq!(first, client(0));
        let undercount = expected as u64 - count;
        assert!(
            undercount <= ((total + expected) / MAX_CLIENTS) as u64,
            "{undercount}"
        );
        assert!(clients.0.len() <= MAX_CLIENTS);
    }
}
