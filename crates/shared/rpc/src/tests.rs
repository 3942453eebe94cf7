//! Tests the generated stubs over a pair of in-memory queues.

use std::sync::Arc;
use std::time::Duration;

use afield_sync::Mutex;
use afield_sync::mpsc::{Receiver, Sender, channel};

use crate::endpoint::{Connection, Endpoint, ReceiveError, Remote};
use crate::envelope::Envelope;
use crate::{Answer, CallError, DispatchError, interface};

#[interface(name = "test.store", version = 3)]
trait Store {
    /// Adds `number` to the test server's store, and returns how many numbers the store holds.
    #[at_most_once]
    fn add(&self, number: u32) -> u32;
    #[at_least_once(timeout = "20s")]
    fn total(&self) -> Result<u32, String>;
    #[at_least_once(timeout = "50ms")]
    fn wait(&self);
    #[maybe]
    fn hint(&self, text: String);
    #[at_most_once]
    fn fill(&self, #[inout] buffer: &mut Vec<u8>, count: usize) -> u32;
    #[at_most_once]
    #[later]
    fn keep(&self, name: String) -> u32;
    #[maybe]
    fn poison(&self);
}

struct Wire(Mutex<Sender<Vec<u8>>>);

impl Connection for Wire {
    fn send(&self, message: &[u8]) -> Result<(), CallError> {
        let sent = self.0.lock().send(message.to_vec());
        sent.map_err(|_| CallError::Connection("gone".into()))
    }
}

#[derive(Default)]
struct Memory {
    numbers: Mutex<Vec<u32>>,
    hints: Mutex<Vec<String>>,
    kept: Mutex<Vec<Answer<u32>>>,
}

impl Store for Memory {
    type Fault = &'static str;

    fn add(&self, number: u32) -> Result<u32, Self::Fault> {
        let mut numbers = self.numbers.lock();
        numbers.push(number);
        Ok(numbers.len() as u32)
    }

    fn total(&self) -> Result<Result<u32, String>, Self::Fault> {
        Ok(match self.numbers.lock().iter().sum() {
            0 => Err("empty".into()),
            sum => Ok(sum),
        })
    }

    fn wait(&self) -> Result<(), Self::Fault> {
        Ok(())
    }

    fn hint(&self, text: String) -> Result<(), Self::Fault> {
        self.hints.lock().push(text);
        Ok(())
    }

    fn fill(&self, buffer: &mut Vec<u8>, count: usize) -> Result<u32, Self::Fault> {
        buffer.reverse();
        buffer.resize(buffer.len() + count, 7);
        Ok(count as u32)
    }

    fn keep(&self, name: String, answer: Answer<u32>) -> Result<(), Self::Fault> {
        if name != "drop" {
            self.kept.lock().push(answer);
        }
        Ok(())
    }

    fn poison(&self) -> Result<(), Self::Fault> {
        Err("poisoned")
    }
}

struct Pair {
    client: StoreClient<Remote<Wire>>,
    near: Arc<Endpoint<Wire>>,
    far: Arc<Endpoint<Wire>>,
    to_far: Receiver<Vec<u8>>,
    to_near: Receiver<Vec<u8>>,
    memory: Memory,
}

fn pair() -> Pair {
    let (near_out, to_far) = channel();
    let (far_out, to_near) = channel();
    let far = Endpoint::new(Wire(Mutex::new(far_out)), &[&STORE_INTERFACE], &[], &[]).unwrap();
    let offers = [STORE_INTERFACE.offer()];
    let near = Endpoint::new(Wire(Mutex::new(near_out)), &[], &[&STORE_INTERFACE], &offers).unwrap();
    Pair {
        client: StoreClient::new(near.remote(0)),
        near,
        far,
        to_far,
        to_near,
        memory: Memory::default(),
    }
}

impl Pair {
    /// Executes all queued requests and delivers their replies.
    fn serve(&self) -> Result<(), DispatchError<&'static str>> {
        for message in self.to_far.try_iter() {
            if let Some(execution) = self.far.receive(&message).unwrap() {
                dispatch_store(&self.memory, execution)?;
            }
        }
        for message in self.to_near.try_iter() {
            assert!(self.near.receive(&message).unwrap().is_none());
        }
        Ok(())
    }
}

#[test]
fn calls_by_value_and_by_copy_and_restore() {
    let pair = pair();
    let mut total = pair.client.begin_total().unwrap();
    assert!(total.poll().is_none());
    pair.serve().unwrap();
    assert_eq!(total.poll().unwrap().unwrap(), Err("empty".into()));
    let seen = Arc::new(<Mutex<_>>::new(None));
    let seeing = Arc::clone(&seen);
    pair.client
        .add_then(5, move |result| *seeing.lock() = Some(result))
        .unwrap();
    pair.client.hint("one".into()).unwrap();
    pair.serve().unwrap();
    assert_eq!(*seen.lock(), Some(Ok(1)));
    assert_eq!(*pair.memory.hints.lock(), ["one"]);
    // One thread blocks in the call while this one serves it.
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| {
            let mut buffer = vec![1, 2, 3];
            let count = pair.client.fill(&mut buffer, 2).unwrap();
            (count, buffer)
        });
        let message = pair.to_far.recv().unwrap();
        let execution = pair.far.receive(&message).unwrap().unwrap();
        dispatch_store(&pair.memory, execution).unwrap();
        pair.near.receive(&pair.to_near.recv().unwrap()).unwrap();
        assert_eq!(waiting.join().unwrap(), (2, vec![3, 2, 1, 7, 7]));
    });
    assert!(pair.near.is_idle() && pair.far.is_idle());
}

#[test]
fn answers_may_come_later_or_never() {
    let pair = pair();
    let kept = pair.client.begin_keep("a".into()).unwrap();
    let given_up = pair.client.begin_keep("b".into()).unwrap();
    let dropped = pair.client.begin_keep("drop".into()).unwrap();
    pair.serve().unwrap();
    drop(given_up);
    pair.serve().unwrap();
    assert_eq!(dropped.wait(), Err(CallError::Rejected));
    let kept = kept.wait_for(Duration::from_millis(5)).unwrap_err();
    let answers = std::mem::take(&mut *pair.memory.kept.lock());
    assert!(answers[1].is_cancelled() && !answers[0].is_cancelled());
    for answer in answers {
        answer.send(&9).unwrap();
    }
    pair.serve().unwrap();
    assert_eq!(kept.wait(), Ok(9));
    assert!(pair.near.is_idle() && pair.far.is_idle());
}

#[test]
fn calls_time_out_and_close_fails_all() {
    let pair = pair();
    let limit = Duration::from_millis(50);
    let operation = "wait";
    assert_eq!(pair.client.wait(), Err(CallError::TimedOut { operation, limit }));
    let kept = pair.client.begin_keep("a".into()).unwrap();
    pair.near.close("cut");
    assert_eq!(kept.wait(), Err(CallError::Connection("cut".into())));
    assert!(pair.client.hint("late".into()).is_err());
    assert!(pair.client.add(1).is_err());
    assert!(pair.near.is_idle());
}

#[test]
fn protocol_violations_are_detected() {
    let pair = pair();
    pair.client.hint("x".into()).unwrap();
    let message = pair.to_far.recv().unwrap();
    assert!(pair.far.receive(&message).unwrap().is_some());
    assert!(matches!(pair.far.receive(&message), Err(ReceiveError::Violation)));
    assert!(matches!(pair.far.receive(b""), Err(ReceiveError::Garbled)));
    assert!(matches!(
        pair.far.receive(&message[..3]),
        Err(ReceiveError::Garbled)
    ));
    // A mutated message must be rejected, executed or ignored, without a panic.
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..20_000 {
        let mut bytes = message.clone();
        let at = random.usize(..bytes.len());
        bytes[at] ^= random.u8(1..);
        if let Ok(Some(execution)) = pair.far.receive(&bytes) {
            let _ = dispatch_store(&pair.memory, execution);
        }
    }
    let pair = self::pair();
    pair.client.poison().unwrap();
    assert!(matches!(pair.serve(), Err(DispatchError::Fault("poisoned"))));
}

#[test]
fn a_repeated_request_is_not_executed_again() {
    let pair = pair();
    let _added = pair.client.begin_add(5).unwrap();
    let request = pair.to_far.recv().unwrap();
    let is_refused = || matches!(pair.far.receive(&request), Err(ReceiveError::Violation));

    let execution = pair.far.receive(&request).unwrap().unwrap();
    assert!(is_refused());
    dispatch_store(&pair.memory, execution).unwrap();
    assert!(is_refused());
    assert_eq!(pair.to_near.try_iter().count(), 1);
}

/// Peers of other builds depend on these bytes.
#[test]
fn messages_keep_their_encoding() {
    let pair = pair();
    let first = pair.client.begin_add(5).unwrap();
    let _second = pair.client.begin_add(6).unwrap();
    pair.client.hint(String::new()).unwrap();
    drop(first);

    let expected: [&[u8]; 4] = [
        &[2, 0, 1, 1, 0, 1, 5],
        &[2, 0, 2, 1, 0, 1, 6],
        &[3, 0, 1, 3, 1, 0],
        &[5, 0, 1],
    ];
    assert_eq!(pair.to_far.try_iter().collect::<Vec<_>>(), expected);

    let reply = Envelope::Reply {
        binding: 0,
        number: 2,
        outcome: Ok(&[9]),
    };
    assert_eq!(reply.encode(), [4, 0, 2, 0, 1, 9]);
}

#[test]
fn other_versions_are_named() {
    let (out, _keep) = channel();
    let mut offer = STORE_INTERFACE.offer();
    offer.version = 2;
    let error = Endpoint::new(Wire(Mutex::new(out)), &[], &[&STORE_INTERFACE], &[offer]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the other side has version 2 of interface test.store, this side needs version 3"
    );
}
