//! How many attempts each client may have out: half of what others leave, so that one whose receivers never answer does not
//! have all of the node.
//!
//! Whoever finds no room waits in the line of its client, whatever its destination, and then comes again as if it were due
//! now. A line moves with each attempt of its client that ends. Those who come again may have to wait for something else, so
//! with the last attempt that is out all of the line goes: nobody would be left to call it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use boomerang_task::ClientNumber;
use boomerang_task::locks::Mutex;

use crate::Ticket;

#[derive(Default)]
pub struct Shares(Mutex<HashMap<ClientNumber, Share>>);

/// Of one client that has attempts out.
#[derive(Default)]
struct Share {
    out: usize,
    line: Vec<Ticket>,
}

impl Share {
    /// `left`: how many more attempts there may be, whoever makes them.
    fn room(&self, left: usize) -> usize {
        // With none out there is always room, so that everybody gets on.
        ((self.out + left) / 2).max(1).saturating_sub(self.out)
    }
}

impl Shares {
    /// Whether there is room for an attempt, which has it then; otherwise the ticket waits.
    pub fn take(&self, ticket: Ticket, left: usize) -> bool {
        let mut shares = self.0.lock();
        let share = shares.entry(ticket.client).or_default();
        let has_room = share.room(left) > 0;
        match has_room {
            true => share.out += 1,
            false => share.line.push(ticket),
        }
        has_room
    }

    /// An attempt of the client is over. Returns those who are to come again, in the order in which they came.
    pub fn give(&self, client: ClientNumber, left: usize) -> Vec<Ticket> {
        let mut shares = self.0.lock();
        let Entry::Occupied(mut entry) = shares.entry(client) else {
            unreachable!("whoever has attempts out is counted")
        };
        let share = entry.get_mut();
        share.out -= 1;
        if share.out == 0 {
            return entry.remove().line;
        }
        let called = share.room(left).min(share.line.len());
        share.line.drain(..called).collect()
    }

    pub fn waiting(&self) -> usize {
        self.0.lock().values().map(|share| share.line.len()).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::ticket;

    const ALL: usize = 16;

    fn of(client: u64, number: u64) -> Ticket {
        Ticket { client: ClientNumber(client), ..ticket(number) }
    }

    #[test]
    fn each_client_leaves_half_of_what_there_is_to_others() {
        let shares = Shares::default();
        let mut out = 0;
        let had = [1, 2, 3, 4, 5, 6].map(|client| {
            let had = (0..100).take_while(|number| {
                let has_room = shares.take(of(client, *number), ALL - out.min(ALL));
                out += usize::from(has_room);
                has_room
            });
            had.count()
        });
        assert_eq!(had, [8, 4, 2, 1, 1, 1], "with none out there is room in any case");
        assert_eq!(shares.waiting(), 6);
    }

    #[test]
    fn a_line_moves_with_what_ends_and_nobody_stays_behind() {
        let shares = Shares::default();
        assert!(shares.take(of(1, 0), 2) && shares.take(of(1, 1), 3));
        assert!((2..9).all(|number| !shares.take(of(1, number), 0)));
        assert_eq!(shares.give(ClientNumber(1), 3), [of(1, 2)], "there is room for two of four");
        let rest: Vec<Ticket> = (3..9).map(|number| of(1, number)).collect();
        assert_eq!(shares.give(ClientNumber(1), 2), rest, "none is out who could call them later");
        assert!(shares.0.lock().is_empty(), "nothing stays of those who have gone");
    }
}
