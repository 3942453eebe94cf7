use crate::rank::{LinkReader, LinkState};
use crate::{Mutex, RwLock, forget_held_locks};

type Early = Mutex<(), LinkReader>;
type Late = Mutex<(), LinkState>;
type Leaf = Mutex<()>;

#[test]
fn locks_may_be_taken_in_order_and_released_in_any() {
    let (early, late, leaf) = (Early::default(), Late::default(), Leaf::default());
    let (first, second, third) = (early.lock(), late.lock(), leaf.lock());
    drop((first, third, second));

    assert!(early.try_lock().is_some());
    drop(early.lock());
}

#[test]
#[cfg_attr(debug_assertions, should_panic = "takes a lock of rank LinkReader")]
fn an_earlier_rank_is_refused() {
    let (early, late) = (Early::default(), Late::default());
    let _held = (late.lock(), early.lock());
}

#[test]
#[cfg_attr(debug_assertions, should_panic = "holds one of rank Leaf")]
fn nothing_follows_a_leaf() {
    let (one, other) = (Leaf::default(), <RwLock<()>>::default());
    let _held = (one.lock(), other.read());
}

#[test]
#[cfg_attr(debug_assertions, should_panic = "holds one of rank LinkState")]
fn a_tried_lock_is_exempt_but_recorded() {
    let (early, late, leaf) = (Early::default(), Late::default(), Leaf::default());
    let held = leaf.lock();
    let _tried = late.try_lock();
    drop(held);

    drop(early.lock());
}

#[test]
fn any_number_of_one_rank_may_be_nested() {
    let locks = [(); 100].map(|()| Late::default());
    let held: Vec<_> = locks.iter().map(Mutex::lock_nested).collect();
    assert!(locks.iter().all(|lock| lock.try_lock().is_none()));

    drop(held);
    drop(Early::default().lock());
}

#[test]
fn forgotten_locks_stay_locked_but_do_not_count() {
    let (early, late) = (Early::default(), Late::default());
    std::mem::forget(late.lock());
    forget_held_locks();

    drop(early.lock());
    assert!(late.try_lock().is_none());
}
