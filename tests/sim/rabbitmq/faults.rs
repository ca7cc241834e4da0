//! Channels are closed and connections are lost with messages in flight; alarms and nacks.

use super::*;

impl RabbitMq {
    /// The client gets `outcome` for each message of the channel. Some of them have arrived.
    pub(super) fn close_channel(
        &mut self,
        process: usize,
        channel: usize,
        outcome: &Outcome,
        dice: &mut Dice,
    ) {
        let log = self.log.clone();
        let connection = self.connection(process);
        for (flight, answer) in &mut connection.answers {
            if flight.channel == channel && dice.one_in(2) {
                *answer = outcome.clone();
            }
        }
        for (flights, is_routed) in [
            (&mut connection.routed, true),
            (&mut connection.wire, false),
        ] {
            for flight in std::mem::take(flights) {
                if flight.channel != channel {
                    flights.push_back(flight);
                    continue;
                }
                if is_routed && dice.one_in(2) {
                    log.borrow_mut().store(&flight.sent, false);
                }
                connection.answers.push((flight, outcome.clone()));
            }
        }
        if channel == connection.shared {
            connection.closed = Some(outcome.clone());
        }
    }

    /// A publisher's connection is lost. `lingers`: the broker has not noticed, and may read on.
    pub fn disconnect(&mut self, process: usize, lingers: bool, dice: &mut Dice) {
        let client = &mut self.clients[process];
        let Some(connection) = client.connection.take() else {
            return;
        };
        let mut log = self.log.borrow_mut();
        log.tell(|| format!("loses the connection of publisher {process}"));
        client.events.push(Event::Disconnected {
            reason: "lost".into(),
            is_refused: false,
        });
        let mut lose = |flight: &Flight| {
            let lost = Event::Outcome(flight.sent.seq, Outcome::Lost);
            client.events.push(lost);
        };
        for (flight, _) in &connection.answers {
            lose(flight);
        }
        for flight in &connection.routed {
            lose(flight);
            if dice.one_in(2) {
                log.store(&flight.sent, false);
            }
        }
        connection.wire.iter().for_each(lose);
        if lingers {
            self.strays.extend(connection.wire);
        }
    }

    pub(super) fn read_stray(&mut self, dice: &mut Dice) -> bool {
        if self.strays.is_empty() || self.clock() < self.alarm_until {
            return false;
        }
        let flight = self.strays.swap_remove(dice.below(self.strays.len()));
        if self.refusal(&flight).is_none() {
            self.log.borrow_mut().store(&flight.sent, true);
        }
        true
    }

    /// The process ends.
    pub fn kill(&mut self, process: usize, dice: &mut Dice) {
        let lingers = dice.one_in(2);
        self.disconnect(process, lingers, dice);
        self.clients[process] = Client::default();
    }

    /// The broker is down for a while, or refuses all logins.
    pub fn lock_out(&mut self, dice: &mut Dice) {
        self.log.borrow_mut().lock_out(dice);
        for process in 0..self.clients.len() {
            self.disconnect(process, false, dice);
        }
    }

    pub fn raise_alarm(&mut self, dice: &mut Dice) {
        let longest = Duration::from_secs(dice.pick(&[1, 5, 40]));
        let until = self.clock() + dice.between(Duration::ZERO, longest);
        self.alarm_until = until;
        self.tell(|| format!("has an alarm until {until:?}"));
    }

    /// A queue is full for the next messages.
    pub fn reject(&mut self, dice: &mut Dice) {
        self.nacks[dice.below(TOPICS.len())] = dice.pick(&[1, 1, 3, 20]);
    }

    /// Ends alarms and nacks.
    pub fn heal(&mut self) {
        (self.alarm_until, self.nacks) = Default::default();
    }
}
