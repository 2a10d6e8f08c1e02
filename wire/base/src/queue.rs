//! Cache-friendly queues that are drained in every loop iteration.

use std::collections::VecDeque;

/// A ring buffer that rewinds when empty. It would otherwise cycle through its whole capacity, and miss the CPU cache
/// on every write.
pub trait Queue<T> {
    /// Pops the first element, and rewinds to the start of the buffer if it was the last.
    fn pop_oldest(&mut self) -> Option<T>;

    /// Like [`Self::pop_oldest`], but rewinds only when it returns `None`. This saves a copy of each element, and suits
    /// a queue that is always polled until it is empty.
    fn pop_or_rewind(&mut self) -> Option<T>;
}

impl<T> Queue<T> for VecDeque<T> {
    fn pop_oldest(&mut self) -> Option<T> {
        let oldest = self.pop_front()?;
        if self.is_empty() {
            self.clear();
        }
        Some(oldest)
    }

    #[inline]
    fn pop_or_rewind(&mut self) -> Option<T> {
        if self.is_empty() {
            self.clear();
        }
        self.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn emptied_queue_restarts_at_the_beginning_of_its_buffer() {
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
