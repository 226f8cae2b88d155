//! Process-wide time and randomness, which are simulated after `begin`.
//!
//! The standard library and all crates get both from libc, whose functions are overridden here at
//! link time. So is `epoll_wait`, in which a runtime sleeps.
#![expect(unsafe_code, reason = "the C library's functions are replaced")]

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

/// Wall-clock time at which every simulation begins: 2026-01-01.
pub const WALL_BEGIN_S: i64 = 1_767_225_600;

static SIMULATED: AtomicBool = AtomicBool::new(false);
/// The monotonic clock does not begin at zero: an `Instant` may be subtracted from.
const BEGIN_NS: u64 = 1_000_000_000_000;
static NOW_NS: AtomicU64 = AtomicU64::new(BEGIN_NS);
static WALL_OFFSET_S: AtomicI64 = AtomicI64::new(0);
static RNG: Mutex<Option<StdRng>> = Mutex::new(None);

/// Makes the process deterministic from now on, given `seed`.
pub(crate) fn begin(seed: u64) {
    *RNG.lock() = Some(StdRng::seed_from_u64(seed));
    SIMULATED.store(true, Ordering::SeqCst);
}

/// Sets the clocks for the host that runs next: its time since the simulation began, and the offset
/// of its wall clock.
pub(crate) fn set_clock(now: Duration, wall_offset_s: i64) {
    NOW_NS.store(BEGIN_NS + now.as_nanos() as u64, Ordering::SeqCst);
    WALL_OFFSET_S.store(wall_offset_s, Ordering::SeqCst);
}

/// CPU time used by this process.
pub fn cpu_time() -> Duration {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for writes.
    unsafe { clock_gettime(libc::CLOCK_PROCESS_CPUTIME_ID, &mut time) };
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(
    clock: libc::clockid_t,
    time: *mut libc::timespec,
) -> libc::c_int {
    let is_cpu = clock == libc::CLOCK_PROCESS_CPUTIME_ID || clock == libc::CLOCK_THREAD_CPUTIME_ID;
    if is_cpu || !SIMULATED.load(Ordering::SeqCst) {
        // SAFETY: the kernel checks both arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, clock, time) } as libc::c_int;
    }
    let now = NOW_NS.load(Ordering::SeqCst);
    let mut seconds = (now / 1_000_000_000) as i64;
    if clock == libc::CLOCK_REALTIME || clock == libc::CLOCK_REALTIME_COARSE {
        seconds += WALL_BEGIN_S + WALL_OFFSET_S.load(Ordering::SeqCst);
    }
    let value = libc::timespec { tv_sec: seconds, tv_nsec: (now % 1_000_000_000) as i64 };
    // SAFETY: the caller of `clock_gettime` passes a pointer that is valid for writes.
    unsafe { time.write(value) };
    0
}

thread_local! {
    /// The task waiting for this thread's runtime to become idle.
    static WAITS_FOR_IDLE: RefCell<Option<Waker>> = const { RefCell::new(None) };
    /// The timeout that the idle runtime passed to `epoll_wait`.
    static IDLE_MS: Cell<Option<libc::c_int>> = const { Cell::new(None) };
}

/// Resolves when the current runtime is idle and would sleep. Returns the time until its next
/// timer, or `None` if it has none.
pub(crate) async fn until_idle() -> Option<Duration> {
    let idle_ms = std::future::poll_fn(|cx| match IDLE_MS.take() {
        Some(idle_ms) => Poll::Ready(idle_ms),
        None => {
            WAITS_FOR_IDLE.set(Some(cx.waker().clone()));
            Poll::Pending
        }
    });
    u64::try_from(idle_ms.await).ok().map(Duration::from_millis)
}

#[unsafe(no_mangle)]
unsafe extern "C" fn epoll_wait(
    epoll: libc::c_int,
    events: *mut libc::epoll_event,
    max: libc::c_int,
    timeout_ms: libc::c_int,
) -> libc::c_int {
    let is_simulated = WAITS_FOR_IDLE.with_borrow(Option::is_some);
    if !is_simulated {
        let (mask, len) = (std::ptr::null::<libc::sigset_t>(), 0_usize);
        // SAFETY: the kernel checks the arguments; without a mask this is `epoll_wait`.
        return unsafe {
            libc::syscall(libc::SYS_epoll_pwait, epoll, events, max, timeout_ms, mask, len)
        } as libc::c_int;
    }
    if timeout_ms != 0 {
        IDLE_MS.set(Some(timeout_ms));
        WAITS_FOR_IDLE.take().into_iter().for_each(Waker::wake);
    }
    0
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, len: usize, flags: u32) -> isize {
    let mut rng = RNG.lock();
    let Some(rng) = &mut *rng else {
        // SAFETY: the kernel checks the arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, buffer, len, flags) } as isize;
    };
    if len > 0 {
        // SAFETY: the caller of `getrandom` passes a buffer of that length.
        rng.fill_bytes(unsafe { std::slice::from_raw_parts_mut(buffer, len) });
    }
    len as isize
}

#[unsafe(no_mangle)]
unsafe extern "C" fn getentropy(buffer: *mut u8, len: usize) -> libc::c_int {
    // SAFETY: the caller of `getentropy` passes a buffer of that length.
    if unsafe { getrandom(buffer, len, 0) } == len as isize { 0 } else { -1 }
}
