//! CPU cache prefetching. A request touches a link, a group and a tree leaf that are rarely cached. Prefetching loads a
//! structure's cache lines in parallel, so the request waits for about one cache miss per structure instead of one per
//! field.

use std::collections::VecDeque;

/// Bytes of a cache line on common processors.
const LINE: usize = 64;
/// Keep the data in all cache levels.
const LOCALITY: i32 = 0;

/// Starts loading all of `value` into the cache, without waiting for it.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T) {
    prefetch_bytes(core::ptr::from_ref(value).cast(), size_of_val(value));
}

/// Prefetches a queue's first element or, if the queue is empty, the memory where that element would be stored.
#[inline]
pub fn prefetch_front<T>(queue: &VecDeque<T>) {
    prefetch_bytes(queue.as_slices().0.as_ptr().cast(), size_of::<T>());
}

/// Like [`prefetch`], for memory that may be uninitialized. Any address is safe.
#[inline]
pub fn prefetch_bytes(start: *const u8, len: usize) {
    for line in 0..len.div_ceil(LINE) {
        branches::prefetch_read_data::<u8, LOCALITY>(start.wrapping_add(line.wrapping_mul(LINE)));
    }
    branches::prefetch_read_data::<u8, LOCALITY>(start.wrapping_add(len.saturating_sub(1)));
}
