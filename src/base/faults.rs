//! Deliberate faults, which prove that the tests find real ones: `scripts/simulate --prove` and
//! `scripts/torture --prove`. A branch under [`fault!`](crate::fault) is no product logic: only the
//! feature `faults` compiles it in, and the variable `FAULT` names the one fault that is on.

use std::sync::{
    LazyLock,
    atomic::{AtomicBool, Ordering::Relaxed},
};

/// Returns whether this variant of [`Planted`] is on. Without the feature `faults` it is `false`.
#[macro_export]
macro_rules! fault {
    ($variant:ident) => {
        $crate::base::faults::Planted::$variant.is_on()
    };
}

macro_rules! planted {
    ($($(#[$doc:meta])* $variant:ident = $name:literal,)*) => {
        /// A deliberate fault.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Planted {
            $($(#[$doc])* $variant,)*
        }

        const NAMES: &[(Planted, &str)] = &[$((Planted::$variant, $name),)*];
    };
}

// `scripts/simulate` reads the names from these lines, and skips a line that ends in a comment.
planted! {
    /// A row lets the slot pass as soon as it is enqueued.
    ConfirmBeforeDelivery = "confirm-before-delivery",
    /// A keepalive's position is confirmed although rows are open.
    ConfirmKeepalives = "confirm-keepalives",
    /// The slot passes rows whose dead letters are not written yet.
    ConfirmUnwritten = "confirm-unwritten",
    /// A record that was not delivered counts as delivered.
    DropOutcome = "drop-outcome",

    /// A publisher sends although another one may have the slot.
    SendUnverified = "send-unverified",
    /// A check that began before a doubt ends it.
    TrustOldChecks = "trust-old-checks",
    /// Rows are sent across a change of the publication that no check has seen.
    SendAcrossChange = "send-across-change",
    /// A transaction that is too new for a snapshot to list it counts as finished.
    TrustUnlisted = "trust-unlisted",
    /// A new stream uses the numbers of the last one's rows again.
    CountFromOne = "count-from-one",
    /// Rows that were settled are left out, although another publisher had the slot since.
    KeepAllSettled = "keep-all-settled",
    /// Any number of rows is in flight.
    NoBound = "no-bound",
    /// Rows in flight have any number of bytes.
    NoByteBound = "no-byte-bound",

    /// The slot passes dead letters that a standby lacks.
    PassStandby = "pass-standby",
    /// It does so with those of an earlier stream.
    PassKnown = "pass-known",
    /// It does so with those that an earlier stream has resolved.
    PassResolved = "pass-resolved",
    /// It does so with a position beyond their writes, which Patroni lowers.
    TrustEveryCopier = "trust-every-copier",
    /// A failover slot counts as having no copy as soon as none shows.
    PassUnseenCopy = "pass-unseen-copy",
    /// A standby stays ignored after it has caught up.
    IgnoreForEver = "ignore-for-ever",
    /// A check that has not verified its boundary yields a candidate.
    ClearUnverified = "clear-unverified",
    /// A stop ends cleanly while the slot waits for a standby.
    StopBeforeStandby = "stop-before-standby",
    /// Each candidate replaces the one that waits.
    KeepNewestCandidate = "keep-newest-candidate",
    /// A failover slot also waits with a position beyond the writes.
    WaitBeyondWrites = "wait-beyond-writes",
    /// A failover slot without a copy waits without a limit.
    AwaitUnseenCopy = "await-unseen-copy",
    /// It waits for a copy although the server has no physical slot.
    AwaitWithoutStandby = "await-without-standby",
    /// No standby is ever ignored.
    AwaitDeadStandby = "await-dead-standby",
    /// Each stream begins the wait for a standby again.
    RestartStandbyWait = "restart-standby-wait",
    /// The waiting position is forgotten at an undecodable transaction too.
    ForgetCandidate = "forget-candidate",
    /// A waiting position causes no check.
    CheckStandbyRarely = "check-standby-rarely",

    /// Several records go to a partition whose broker knows nothing of the producer.
    TrustBrokers = "trust-brokers",
    /// They go to an idle partition whose broker has forgotten the producer for its old timestamps.
    TrustOldTimestamps = "trust-old-timestamps",
    /// A success without an offset settles its row.
    TrustImplied = "trust-implied",
    /// A record is settled although an earlier one of its partition is sent again.
    SettleBehindFailure = "settle-behind-failure",
    /// Rows pass others that wait for their topic.
    PassWaiting = "pass-waiting",
    /// A record that could not be sent now is never sent.
    ForgetFailed = "forget-failed",
    /// A new producer begins while the last one still has records.
    ReplaceEarly = "replace-early",
    /// The records of one partition go through different producers.
    AnyProducer = "any-producer",
    /// A pool stays although a broker admits only some of its members.
    KeepPool = "keep-pool",
    /// A pool replaces the working producer without having reached any leader.
    ProveNothing = "prove-nothing",
    /// Suspects go while others are on their way.
    AloneInCompany = "alone-in-company",
    /// A closed topic is asked for again without a pause.
    AskAtOnce = "ask-at-once",

    /// Rows that are dead letters are sent when they are read again.
    ForgetLetters = "forget-letters",
    /// Held keys are free after a start.
    ForgetKeys = "forget-keys",
    /// Rows pass a dead letter of their key.
    PassHeld = "pass-held",
    /// A key is free although it has letters left.
    ReleaseEarly = "release-early",
    /// Letters are sent before rows of their key that wait.
    TakeTooFar = "take-too-far",
    /// Letters that are sent again have any number of bytes.
    TakeTooMuch = "take-too-much",
    /// What the database did not write is not written again.
    ForgetWrites = "forget-writes",

    /// Of rows that are read again: they are sent although they have open letters.
    SendLeft = "send-left",
    /// Their letters keep the places of an earlier generation.
    KeepPlaces = "keep-places",
    /// Letters of a table are sent before their rows are read.
    SendUnread = "send-unread",
    /// A range of a table counts as done while its rows are on their way.
    NoteEarly = "note-early",
    /// `recover` reads only the slot, although that lacks rows.
    TrustSlot = "trust-slot",

    /// Of exactly-once delivery: a new producer sends before a check has found the slot ours.
    TrustNewProducer = "trust-new-producer",
    /// Dead letters stay open although a receipt names them.
    KeepReceiptedLetters = "keep-receipted-letters",
    /// The receipts behind a doubt are used.
    UseSomeReceipts = "use-some-receipts",
    /// A doubt is not announced.
    HideDoubt = "hide-doubt",
    /// No empty receipt follows a doubt.
    NoFirstReceipt = "no-first-receipt",
    /// A position alone names an event.
    NameWithoutTime = "name-without-time",
    /// All rows before a named one are skipped.
    SkipUnnamed = "skip-unnamed",
    /// A transaction is committed before all its records are acknowledged.
    CommitUnacknowledged = "commit-unacknowledged",
    /// Records are durable before their commit.
    DurableUncommitted = "durable-uncommitted",
    /// The records of a failed commit are sent again.
    RepeatFailedCommit = "repeat-failed-commit",
    /// A producer goes on after a commit that may have been sent twice.
    TrustSlowCommit = "trust-slow-commit",
    /// A receipt's reach may be below that of the one before.
    ReachFalls = "reach-falls",
    /// A receipt's reach is that of its newest name.
    ReachOfNames = "reach-of-names",
    /// Receipts count in another cluster.
    ScopeWithoutCluster = "scope-without-cluster",
    /// Receipts count for other topics.
    ScopeWithoutTopics = "scope-without-topics",
    /// Receipts count after a backfill or a recovery.
    ScopeWithoutGeneration = "scope-without-generation",
    /// Receipts count although the mode was off since.
    ScopeWithoutMode = "scope-without-mode",
    /// A commit counts as arrived while a partition holds it open.
    TrustCommit = "trust-commit",
    /// It counts as arrived although a partition does not answer.
    TrustSilence = "trust-silence",
    /// It counts as arrived behind another producer's transaction, although the leader epoch has changed.
    TrustHidden = "trust-hidden",
    /// It counts as arrived there before its marker can have been written.
    TrustHiddenAtOnce = "trust-hidden-at-once",
    /// A start trusts a hidden commit in any leader epoch.
    TrustHiddenAtStart = "trust-hidden-at-start",
    /// A leader that may have been deposed is believed as quickly as any other.
    TrustDeposed = "trust-deposed",
    /// The time without an answer counts as time in which the leader kept its epoch.
    CountSilence = "count-silence",
    /// A start does not read the epochs of the newest receipt.
    ForgetEpochs = "forget-epochs",
    /// The partitions of a receipt that is itself open are not watched.
    HideBlocked = "hide-blocked",
    /// Receipts do not pass on which transactions may be open.
    ForgetOpen = "forget-open",
    /// Another producer's open transaction holds up a commit.
    WaitForOthers = "wait-for-others",
    /// A start believes the newest receipt without a check.
    TrustNewestReceipt = "trust-newest-receipt",
    /// Aborted records are revealed without a warning.
    HideRevealed = "hide-revealed",
    /// A transaction that timed out is followed by one of the same size.
    KeepSize = "keep-size",
    /// A dead letter that is only slow aborts its transaction.
    DeferWhenSlow = "defer-when-slow",
    /// Records without a key are refused by settings of any age.
    RefuseByOldSettings = "refuse-by-old-settings",
    /// In the simulator's model of the I/O: receipts are read before the last producer is fenced.
    ReadBeforeFencing = "read-before-fencing",
    /// There too: receipts of aborted transactions count.
    ReadUncommitted = "read-uncommitted",
    /// There too: a start waits for the open transaction that hides the newest receipts.
    WaitForReceipts = "wait-for-receipts",
    /// There too: a producer aborts its transaction by a request, and goes on.
    AbortByRequest = "abort-by-request",

    /// The first row after a change of the publication is lost.
    LoseAtChange = "lose-at-change", // Only on real servers.
}

static IS_ARMED: AtomicBool = AtomicBool::new(false);

impl Planted {
    /// Returns the fault that `FAULT=name` turns on.
    pub fn named(name: &str) -> Option<Self> {
        let found = NAMES.iter().find(|(_, known)| *known == name);
        found.map(|(fault, _)| *fault)
    }

    pub fn name(self) -> &'static str {
        NAMES[self as usize].1
    }

    #[inline]
    pub fn is_on(self) -> bool {
        static ON: LazyLock<Option<Planted>> =
            LazyLock::new(|| Planted::named(&std::env::var("FAULT").ok()?));
        cfg!(feature = "faults") && *ON == Some(self)
    }

    /// Makes the next [`Self::strikes`] return `true`, if this fault is on.
    pub fn arm(self) {
        if self.is_on() {
            IS_ARMED.store(true, Relaxed);
        }
    }

    /// Returns `true` once after each [`Self::arm`].
    #[inline]
    pub fn strikes(self) -> bool {
        self.is_on() && IS_ARMED.swap(false, Relaxed)
    }
}
