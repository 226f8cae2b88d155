//! Tests of several volumes that share a device.

use tokio::task::JoinHandle;

use super::*;

const SMALL: u64 = 4 << 10;

fn volume(n: u8) -> VolumeId {
    VolumeId::from_bytes([n; 16])
}

/// The requests of one volume.
struct Load {
    fairness: Fairness,
    id: u8,
    permits: Vec<Permit>,
    waiting: Vec<JoinHandle<Permit>>,
}

impl Load {
    async fn of(fairness: &Fairness, id: u8, bytes: u64, count: usize) -> Self {
        let (permits, waiting) = (Vec::new(), Vec::new());
        let mut load = Self { fairness: fairness.clone(), id, permits, waiting };
        load.ask(bytes, count).await;
        load
    }

    async fn ask(&mut self, bytes: u64, count: usize) {
        for _ in 0..count {
            let (fairness, id) = (self.fairness.clone(), volume(self.id));
            self.waiting.push(tokio::spawn(async move { fairness.write(id, bytes).await }));
        }
        self.settle().await;
    }

    async fn settle(&mut self) {
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        for at in (0..self.waiting.len()).rev() {
            if self.waiting[at].is_finished() {
                self.permits.push(self.waiting.remove(at).await.expect("no panic"));
            }
        }
    }

    /// Ends all in-flight requests and lets queued ones start.
    async fn end(&mut self) {
        self.permits.clear();
        self.settle().await;
    }

    fn counts(&self) -> (usize, usize) {
        (self.permits.len(), self.waiting.len())
    }
}

/// A volume classified as heavy with 100 requests, and a light one with a single request.
async fn heavy_and_light() -> (Fairness, Load, Load) {
    let fairness = Fairness::new(Counter::default());
    let heavy = Load::of(&fairness, 1, SMALL, 100).await;
    later().await;
    let light = Load::of(&fairness, 2, SMALL, 1).await;
    (fairness, heavy, light)
}

/// Advances time until the next update is due.
async fn later() {
    tokio::time::advance(UPDATE_INTERVAL).await;
}

#[tokio::test(start_paused = true)]
async fn a_lone_volume_is_not_throttled() {
    let fairness = Fairness::new(Counter::default());
    let mut load = Load::of(&fairness, 1, SMALL, 500).await;
    later().await;
    load.ask(SMALL, 500).await;
    assert_eq!(load.counts(), (1000, 0));
}

#[tokio::test(start_paused = true)]
async fn equally_heavy_volumes_are_not_throttled() {
    let fairness = Fairness::new(Counter::default());
    let mut loads = [
        Load::of(&fairness, 1, SMALL, 100).await,
        Load::of(&fairness, 2, SMALL, 60).await,
        Load::of(&fairness, 3, 1 << 20, 2).await,
    ];
    later().await;
    for load in &mut loads {
        load.ask(SMALL, 10).await;
        assert_eq!(load.waiting.len(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn a_heavy_volume_starts_at_queue_depth_one_next_to_a_light_one() {
    let (_, mut heavy, mut light) = heavy_and_light().await;
    heavy.ask(SMALL, 3).await;
    assert_eq!((light.counts(), heavy.counts()), ((1, 0), (100, 3)));
    for waiting in [2, 1, 0] {
        heavy.end().await;
        assert_eq!(heavy.counts(), (1, waiting));
    }
    light.ask(SMALL, 1).await;
    assert_eq!(light.counts(), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn requests_too_large_for_the_limit_go_alone_and_in_order() {
    let fairness = Fairness::new(Counter::default());
    let mut heavy = Load::of(&fairness, 1, 1 << 20, 3).await;
    later().await;
    let _light = Load::of(&fairness, 2, SMALL, 1).await;
    heavy.ask(1 << 20, 2).await;
    heavy.ask(0, 1).await;
    for (cost, waiting) in
        [((1 << 20) + REQUEST_COST, 2), ((1 << 20) + REQUEST_COST, 1), (REQUEST_COST, 0)]
    {
        heavy.end().await;
        assert_eq!(heavy.counts(), (1, waiting));
        assert_eq!(heavy.permits[0].request.cost, cost);
    }
}

#[tokio::test(start_paused = true)]
async fn a_heavy_volume_gets_at_least_the_depth_of_a_light_one() {
    let fairness = Fairness::new(Counter::default());
    let mut heavy = Load::of(&fairness, 1, SMALL, 100).await;
    let _light = Load::of(&fairness, 2, SMALL, 20).await;
    later().await;
    heavy.ask(SMALL, 100).await;
    heavy.end().await;
    assert_eq!(heavy.counts(), (20, 80));
}

#[tokio::test(start_paused = true)]
async fn an_idle_light_volume_causes_no_throttling() {
    let fairness = Fairness::new(Counter::default());
    let mut heavy = Load::of(&fairness, 1, SMALL, 100).await;
    later().await;
    drop(Load::of(&fairness, 2, SMALL, 1).await);
    heavy.ask(SMALL, 100).await;
    tokio::time::advance(ACTIVE_FOR).await;
    heavy.permits.truncate(99);
    heavy.settle().await;
    assert_eq!(heavy.waiting.len(), 0);
}

#[tokio::test(start_paused = true)]
async fn cancelled_requests_release_their_permits() {
    let (fairness, mut heavy, _light) = heavy_and_light().await;
    heavy.ask(SMALL, 5).await;
    heavy.waiting.drain(..).for_each(|waiting| waiting.abort());
    tokio::task::yield_now().await;
    heavy.permits.clear();
    let state = fairness.state.lock();
    let volume = &state.volumes[&volume(1)];
    let left = (volume.in_flight.len(), volume.in_flight_cost, volume.queued_cost);
    assert_eq!((left, volume.waiting.len()), ((0, 0, 0), 0));
}

#[tokio::test(start_paused = true)]
async fn queueing_time_is_bounded() {
    let (fairness, mut heavy, mut light) = heavy_and_light().await;
    heavy.ask(SMALL, 50).await;
    assert_eq!((heavy.counts(), fairness.held_back.get()), ((100, 50), 50));
    tokio::time::advance(WAIT_MAX).await;
    light.ask(SMALL, 1).await;
    heavy.settle().await;
    assert_eq!(heavy.counts(), (150, 0));
    heavy.end().await;
    assert_eq!(fairness.state.lock().volumes[&volume(1)].queued_cost, 0);
}

#[tokio::test(start_paused = true)]
async fn stuck_requests_do_not_block_others() {
    let (_, mut heavy, mut light) = heavy_and_light().await;
    heavy.ask(SMALL, 3).await;
    let stuck = heavy.permits.split_off(97);
    tokio::time::advance(STUCK_AFTER - UPDATE_INTERVAL).await;
    light.ask(SMALL, 1).await;
    heavy.end().await;
    assert_eq!(heavy.counts(), (1, 2), "those that are stuck count no more");
    drop(stuck);
    heavy.settle().await;
    assert_eq!(heavy.counts(), (1, 2));
}

#[tokio::test(start_paused = true)]
async fn rejected_requests_are_not_latency_samples() {
    let fairness = Fairness::new(Counter::default());
    let _heavy = Load::of(&fairness, 1, SMALL, 100).await;
    for _ in 0..100 {
        drop(fairness.write(volume(2), SMALL).await);
        assert!(fairness.state.lock().adaptive_limit.has_no_samples());
    }
    let mut permit = fairness.write(volume(2), SMALL).await;
    permit.complete().await;
    drop(permit);
    assert!(!fairness.state.lock().adaptive_limit.has_no_samples());
}

/// The idle time of a heavy volume after a 2 ms request, when a light volume has just completed
/// `requests` requests of 1 ms.
async fn idle_time(requests: u32) -> Duration {
    const MS: Duration = Duration::from_millis(1);
    let fairness = Fairness::new(Counter::default());
    let mut heavy = Load::of(&fairness, 1, SMALL, 100).await;
    for _ in 0..requests {
        let mut permit = fairness.write(volume(2), SMALL).await;
        tokio::time::advance(MS).await;
        permit.complete().await;
    }
    tokio::time::advance(UPDATE_INTERVAL - MS * requests).await;
    heavy.end().await;
    let mut permit = fairness.write(volume(1), SMALL).await;
    tokio::time::advance(MS * 2).await;
    let done = Instant::now();
    permit.complete().await;
    done.elapsed()
}

#[tokio::test(start_paused = true)]
async fn a_heavy_volume_idles_next_to_a_busy_light_one_but_gets_equal_time() {
    for (requests, idle_ms) in [(0, 0), (1, 0), (10, 14), (50, 2)] {
        assert_eq!(idle_time(requests).await.as_millis(), idle_ms, "beside {requests}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_volume_stays_heavy_while_it_briefly_uses_other_devices() {
    let (fairness, mut heavy, mut light) = heavy_and_light().await;
    heavy.end().await;
    for round in 2..25 {
        later().await;
        light.end().await;
        light.ask(SMALL, 1).await;
        assert_eq!(
            fairness.is_throttled(volume(1)),
            UPDATE_INTERVAL * round < HEAVY_FOR,
            "{round}"
        );
        assert_eq!(
            fairness.state.lock().adaptive_limit.limit(),
            adaptive_limit::LIMIT_MIN,
            "no probe while it is idle"
        );
    }
}
