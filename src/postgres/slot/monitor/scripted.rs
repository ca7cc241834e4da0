//! A monitor for tests of the driver: a closure supplies the result of each check.

use super::*;

/// Each check succeeds and finds `facts`.
pub fn monitor(mut facts: impl FnMut() -> SlotFacts + Send + 'static) -> Monitor {
    answering(move || result_of(Ok(facts())))
}

pub fn answering(mut next: impl FnMut() -> SlotNews + Send + 'static) -> Monitor {
    let (hints_sender, hints) = watch::channel(Hints::default());
    let (monitor, mut requests, news) = Monitor::with_channels(hints);
    tokio::spawn(async move {
        while let Some(Request::Check(_)) = requests.recv().await {
            if news.send((true, next())).await.is_err() {
                break;
            }
        }
        drop(hints_sender);
    });
    monitor
}
