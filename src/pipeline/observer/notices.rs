//! Tracks warnings that the server repeats, for example each second while a standby is down, so that
//! only their beginning and their end are logged.

use std::time::{Duration, Instant};

/// A warning has ended once it was not repeated for this long.
const ENDS_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct Notices(Vec<Notice>);

#[derive(Debug)]
struct Notice {
    text: String,
    last: Instant,
    repeated: bool,
}

impl Notices {
    /// Records a warning, and returns whether it is new.
    pub fn add(&mut self, text: &str, now: Instant) -> bool {
        match self.0.iter_mut().find(|notice| notice.text == text) {
            Some(notice) => {
                (notice.last, notice.repeated) = (now, true);
                false
            }
            None => {
                self.0.push(Notice {
                    text: text.to_owned(),
                    last: now,
                    repeated: false,
                });
                true
            }
        }
    }

    /// Removes and returns a repeated warning that has ended.
    pub fn take_ended(&mut self, now: Instant) -> Option<String> {
        let has_ended = |notice: &Notice| now.saturating_duration_since(notice.last) >= ENDS_AFTER;
        // A single warning is no condition, so its end is not logged.
        self.0
            .retain(|notice| notice.repeated || !has_ended(notice));
        let number = self.0.iter().position(has_ended)?;
        Some(self.0.remove(number).text)
    }

    pub fn repeated(&self) -> Option<&str> {
        let notice = self.0.iter().find(|notice| notice.repeated)?;
        Some(&notice.text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_warning_of_each_second_is_said_when_it_begins_and_when_it_has_ended() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut notices = Notices::default();
        let said = (0..3600).filter(|second| {
            assert_eq!(notices.take_ended(at(*second)), None);
            notices.add("slot a is not active", at(*second))
        });
        assert_eq!(said.count(), 1);
        assert_eq!(notices.repeated(), Some("slot a is not active"));
        assert!(notices.add("once", at(3600)));
        assert_eq!(
            notices.take_ended(at(3620)).as_deref(),
            Some("slot a is not active")
        );
        assert_eq!(notices.take_ended(at(3620)), None);
        assert!(notices.add("slot a is not active", at(3700)));
    }
}
