//! For a while no broker can be reached, or all refuse the login.

use walpost::core::sink::kafka::ClientReport;

use super::*;

/// A client tries to connect, and reports its failure, so often.
const RECONNECT: Duration = Duration::from_secs(1);

#[derive(Default)]
pub struct Outage {
    pub until: Duration,
    refuses: bool,
    /// When each publisher's clients try again.
    attempts: [Duration; 3],
    /// The publisher has yet to notice a new password in its file.
    new_files: [bool; 3],
}

impl Kafka {
    pub fn lock_out(&mut self, dice: &mut Dice) {
        let longest = Duration::from_secs(dice.pick(&[1, 5, 40]));
        let until = self.clock + dice.between(Duration::ZERO, longest);
        let refuses = !dice.one_in(3);
        self.outage = Outage {
            until,
            refuses,
            attempts: [self.clock; 3],
            new_files: [refuses && dice.one_in(2); 3],
        };
        (0..3).for_each(|process| self.disconnect(process));
        let what = if refuses { "refuses logins" } else { "is down" };
        self.tell(|| format!("{what} until {until:?}"));
    }

    pub fn is_reachable(&self) -> bool {
        self.clock >= self.outage.until
    }

    /// What a publisher's clients report of it, as `error` in `src/sink/kafka/context.rs` passes it on.
    pub fn complaints(&mut self, process: usize) -> Vec<ClientReport> {
        if self.is_reachable() || self.clock < self.outage.attempts[process] {
            return Vec::new();
        }
        self.outage.attempts[process] = self.clock + RECONNECT;
        let refused = ClientReport::Refused(String::new());
        let refused = self.outage.refuses.then_some(refused);
        let down = ClientReport::Down(String::new());
        let error = ClientReport::Error(ProducerRole::Main);
        refused.into_iter().chain([down, error]).collect()
    }

    /// `true` once, after a refusal that a new password has ended.
    pub fn has_new_files(&mut self, process: usize) -> bool {
        self.is_reachable() && std::mem::take(&mut self.outage.new_files[process])
    }
}
