//! What the brokers say of a partition, and why it acknowledges no record. The client library retries such records by
//! itself and reports nothing, so the reason comes from metadata.

/// The broker that leads a partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// As the cluster advertises it.
    pub address: String,
    /// Why a recent connection to it failed.
    pub failure: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    pub leader: Option<Leader>,
    pub replicas: usize,
    pub in_sync: usize,
    /// The ids of the brokers whose replicas are not in sync.
    pub out_of_sync: Vec<i32>,
}

impl Health {
    /// It accepts no records. `needed`: the topic's `min.insync.replicas`, if that is known.
    pub fn is_unavailable(&self, needed: Option<usize>) -> bool {
        self.leader.is_none() || self.lacks_replicas(needed)
    }

    pub fn is_under_replicated(&self) -> bool {
        self.in_sync < self.replicas
    }

    /// Newer brokers ask for no more replicas than a partition has.
    fn lacks_replicas(&self, needed: Option<usize>) -> bool {
        self.is_under_replicated() && Some(self.in_sync) < needed
    }

    /// Why it accepts no records, as far as metadata alone shows that.
    pub fn obstacle(&self, needed: Option<usize>) -> Option<String> {
        self.is_unavailable(needed).then(|| self.reason(needed))
    }

    /// Why its records are not acknowledged, and which brokers are out of sync.
    pub fn reason(&self, needed: Option<usize>) -> String {
        let cause = self.cause(needed);
        let ids: Vec<_> = self.out_of_sync.iter().map(i32::to_string).collect();
        match &ids[..] {
            [] => cause,
            [id] => format!("{cause}; broker {id} is out of sync"),
            _ => format!("{cause}; brokers {} are out of sync", ids.join(", ")),
        }
    }

    /// Names the most certain cause.
    fn cause(&self, needed: Option<usize>) -> String {
        let Some(Leader { address, failure }) = &self.leader else {
            return "it has no leader".into();
        };
        let in_sync = format!("{} of {} replicas in sync", self.in_sync, self.replicas);
        // A service that lists no replicas has none that could be missing.
        let lists_replicas = self.replicas > 0;
        let lacks = needed.filter(|needed| lists_replicas && self.in_sync < *needed);
        match (lacks, failure) {
            (Some(needed), _) if failure.is_none() || self.is_under_replicated() => {
                format!("{in_sync}, and the topic needs {needed} (min.insync.replicas)")
            }
            (_, Some(failure)) => format!("its leader cannot be reached: {failure}"),
            _ if needed.is_none() && self.is_under_replicated() => {
                format!("{in_sync}, perhaps fewer than the topic's min.insync.replicas")
            }
            // The records may still wait for the broker that has failed, and not for the new leader.
            _ if self.is_under_replicated() => in_sync,
            _ if !lists_replicas => format!("its leader {address} does not acknowledge records"),
            _ => format!(
                "its leader {address} does not acknowledge records ({in_sync}); look at that broker's log, disk and quotas"
            ),
        }
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Of two replicas.
    pub fn health(in_sync: usize) -> Health {
        let (address, failure) = ("b:1".into(), None);
        Health {
            leader: (in_sync > 0).then_some(Leader { address, failure }),
            replicas: 2,
            in_sync,
            out_of_sync: (in_sync as i32..2).collect(),
        }
    }

    #[test]
    fn replicas_that_are_not_listed_are_not_counted() {
        let unlisted = Health {
            replicas: 0,
            in_sync: 0,
            ..health(2)
        };
        assert_eq!(
            unlisted.reason(Some(1)),
            "its leader b:1 does not acknowledge records"
        );
    }

    #[test]
    fn the_most_certain_cause_is_named() {
        let mut away = health(2);
        away.leader.as_mut().unwrap().failure = Some("refused".into());
        let mut single = health(1);
        (single.replicas, single.out_of_sync) = (1, Vec::new());
        for (health, needed, is_unavailable, reason) in [
            (
                health(0),
                Some(2),
                true,
                "it has no leader; brokers 0, 1 are out of sync",
            ),
            (
                health(1),
                Some(1),
                false,
                "1 of 2 replicas in sync; broker 1 is out of sync",
            ),
            (
                health(1),
                Some(2),
                true,
                "1 of 2 replicas in sync, and the topic needs 2",
            ),
            (
                health(1),
                None,
                false,
                "1 of 2 replicas in sync, perhaps fewer",
            ),
            (
                health(2),
                Some(1),
                false,
                "its leader b:1 does not acknowledge",
            ),
            (
                single,
                Some(2),
                false,
                "1 of 1 replicas in sync, and the topic needs 2",
            ),
            (
                away,
                Some(2),
                false,
                "its leader cannot be reached: refused",
            ),
        ] {
            assert!(health.reason(needed).starts_with(reason), "{health:?}");
            assert_eq!(health.is_unavailable(needed), is_unavailable, "{health:?}");
        }
    }
}
