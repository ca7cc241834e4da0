//! A side connection whose server says what a test wants.

use super::*;

/// Each question is a check, and finds `facts`.
pub fn monitor(mut facts: impl FnMut() -> SlotFacts + Send + 'static) -> Monitor {
    answering(move || Answer::Fine(Box::new(facts())))
}

pub fn answering(mut next: impl FnMut() -> Answer + Send + 'static) -> Monitor {
    let (questions, mut questioned) = mpsc::channel(1);
    let (answer, answers) = mpsc::channel(4);
    let (hear, heard) = watch::channel(Hints::default());
    tokio::spawn(async move {
        while let Some((number, _)) = questioned.recv().await {
            if answer.send((Some(number), next())).await.is_err() {
                break;
            }
        }
        drop(hear);
    });
    Monitor {
        questions,
        answers,
        heard,
        hinted: None,
        asked: 0,
        waiting: false,
    }
}
