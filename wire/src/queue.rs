//! Queues that are emptied in every turn.

use std::collections::VecDeque;

/// A ring that stays at the start of its memory. Else it goes round all that the largest burst ever took, and each element
/// is written where the processor's cache has nothing.
pub trait Queue<T> {
    /// Takes the first element; the next to come after the last one begins at the start again.
    fn pop_oldest(&mut self) -> Option<T>;
}

impl<T> Queue<T> for VecDeque<T> {
    fn pop_oldest(&mut self) -> Option<T> {
        let oldest = self.pop_front()?;
        if self.is_empty() {
            self.clear();
        }
        Some(oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_emptied_queue_uses_the_same_memory_again() {
        let mut queue = VecDeque::with_capacity(64);
        let places = [0, 1, 2].map(|turn| {
            queue.extend([turn, 7]);
            let place = queue.as_slices().0.as_ptr();
            assert_eq!([(); 3].map(|()| queue.pop_oldest()), [Some(turn), Some(7), None]);
            place
        });
        assert_eq!(places, [places[0]; 3]);
    }
}
