//! Warnings that the server repeats, such as once a second while a standby is away: a line when they begin,
//! and one when they are over.

use std::time::{Duration, Instant};

/// A warning that was not repeated for so long is over.
const OVER: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct Notices(Vec<Notice>);

#[derive(Debug)]
struct Notice {
    text: String,
    last: Instant,
    repeated: bool,
}

impl Notices {
    /// `true`: it is a new one.
    pub fn warns(&mut self, text: &str, now: Instant) -> bool {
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

    /// The next repeated one that is over.
    pub fn over(&mut self, now: Instant) -> Option<String> {
        let is_over = |notice: &Notice| now.saturating_duration_since(notice.last) >= OVER;
        // Once is no state that could be over.
        self.0.retain(|notice| notice.repeated || !is_over(notice));
        let number = self.0.iter().position(is_over)?;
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
    fn a_warning_of_each_second_is_said_when_it_begins_and_when_it_is_over() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut notices = Notices::default();
        let said = (0..3600).filter(|second| {
            assert_eq!(notices.over(at(*second)), None);
            notices.warns("slot a is not active", at(*second))
        });
        assert_eq!(said.count(), 1);
        assert_eq!(notices.repeated(), Some("slot a is not active"));
        assert!(notices.warns("once", at(3600)));
        assert_eq!(
            notices.over(at(3620)).as_deref(),
            Some("slot a is not active")
        );
        assert_eq!(notices.over(at(3620)), None);
        assert!(notices.warns("slot a is not active", at(3700)));
    }
}
