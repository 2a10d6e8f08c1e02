//! Lets a thread block without stalling the event loop that it runs.
//!
//! The thread parks the loop before it blocks, and takes it back afterwards. A standby thread sleeps meanwhile, and
//! takes over as soon as the loop has an event or reaches its deadline. If neither happens, no thread is woken.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::io::retry_on_intr;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
};

const NO_DATA: EventData = EventData::new_u64(0);
/// The shortest timeout. A value of zero would disarm the timer (timerfd_settime(2)).
const TIMEOUT_MIN: Duration = Duration::from_nanos(1);

/// When the standby thread takes over a parked loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wake {
    /// At the loop's first event, or else at the deadline.
    OnEvent,
    AtDeadline,
}

/// The place where a loop `T` is parked.
pub(super) struct Standby<T> {
    parked: Mutex<Option<(T, Wake)>>,
    /// Watches `timer`, and `events` while the loop is parked.
    poller: OwnedFd,
    events: OwnedFd,
    timer: OwnedFd,
}

impl<T> Standby<T> {
    /// Creates the standby for a loop whose `events` descriptor is readable when it has work.
    pub(super) fn new(events: BorrowedFd<'_>) -> io::Result<Self> {
        let poller = epoll::create(CreateFlags::CLOEXEC)?;
        let events = events.try_clone_to_owned()?;
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        epoll::add(&poller, &events, NO_DATA, EventFlags::empty())?;
        epoll::add(&poller, &timer, NO_DATA, EventFlags::IN | EventFlags::ET)?;
        Ok(Self { parked: Mutex::new(None), poller, events, timer })
    }

    /// Parks the loop for at most `timeout`.
    pub(super) fn park(&self, event_loop: T, timeout: Duration, wake: Wake) -> io::Result<()> {
        let it_value = Timespec::try_from(timeout.max(TIMEOUT_MIN)).map_err(io::Error::other)?;
        // Hold the lock while arming the timer, or this deadline could overwrite that of a later call.
        let mut parked = self.lock();
        *parked = Some((event_loop, wake));
        let once = Itimerspec { it_interval: Timespec::default(), it_value };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
        if wake == Wake::OnEvent {
            epoll::modify(&self.poller, &self.events, NO_DATA, EventFlags::IN | EventFlags::ONESHOT)?;
        }
        Ok(())
    }

    /// Takes the parked loop. Returns `None` if another thread has already taken it.
    pub(super) fn take(&self) -> io::Result<Option<T>> {
        let Some((event_loop, wake)) = self.lock().take() else { return Ok(None) };
        // Leave the timer armed: stopping it after every sync costs more than one needless wake-up after the last sync.
        if wake == Wake::OnEvent {
            epoll::modify(&self.poller, &self.events, NO_DATA, EventFlags::empty())?;
        }
        Ok(Some(event_loop))
    }

    /// Sleeps until a parked loop has work, and takes it. Calls `chore` before each sleep, and again after the time that
    /// it returns.
    pub(super) fn wait(&self, mut chore: impl FnMut() -> Duration) -> io::Result<T> {
        loop {
            let timeout = Timespec::try_from(chore()).map_err(io::Error::other)?;
            let mut ready = [Event { flags: EventFlags::empty(), data: NO_DATA }; 2];
            if retry_on_intr(|| epoll::wait(&self.poller, &mut ready[..], Some(&timeout)))? > 0
                && let Some(event_loop) = self.take()?
            {
                return Ok(event_loop);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<(T, Wake)>> {
        self.parked.lock().expect("nothing panics under this lock")
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::os::fd::AsFd as _;
    use std::thread;

    use super::*;

    const NEVER: Duration = Duration::from_secs(1_000_000);

    #[test]
    fn standby_thread_takes_over_a_parked_loop_at_an_event_or_the_deadline() {
        let (mut events, mut sender) = io::pipe().unwrap();
        let standby = Standby::new(events.as_fd()).unwrap();
        for round in 0..300 {
            thread::scope(|scope| {
                let other = scope.spawn(|| standby.wait(|| NEVER).unwrap());
                let is_event = round % 3 == 0;
                let timeout = if is_event { NEVER } else { Duration::from_micros(round % 2) };
                standby
                    .park(round, timeout, if round % 3 == 1 { Wake::AtDeadline } else { Wake::OnEvent })
                    .unwrap();
                if is_event {
                    sender.write_all(&[0]).unwrap();
                }
                assert_eq!((other.join().unwrap(), standby.take().unwrap()), (round, None));
                if is_event {
                    events.read_exact(&mut [0]).unwrap();
                }
            });
        }
    }

    #[test]
    fn events_wake_the_standby_thread_only_while_the_loop_is_parked() {
        let (events, mut sender) = io::pipe().unwrap();
        let standby = Standby::new(events.as_fd()).unwrap();
        let wakes = || {
            let mut ready = [Event { flags: EventFlags::empty(), data: NO_DATA }];
            epoll::wait(&standby.poller, &mut ready[..], Some(&Timespec::default())).unwrap() > 0
        };
        standby.park("loop", NEVER, Wake::OnEvent).unwrap();
        assert!(!wakes());
        assert_eq!(standby.take().unwrap(), Some("loop"));
        sender.write_all(&[0]).unwrap();
        assert!(!wakes());
        standby.park("loop", NEVER, Wake::AtDeadline).unwrap();
        assert!(!wakes());
        assert_eq!(standby.take().unwrap(), Some("loop"));
        standby.park("loop", NEVER, Wake::OnEvent).unwrap();
        assert!(wakes(), "an event from before is not lost");
    }
}
