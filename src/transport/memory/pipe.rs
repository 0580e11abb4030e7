//! A link with a rate. It carries one packet at a time, and its lanes take turns, as TCP connections share a wire.

use super::Fate;
use crate::{
    Frame, LaneId,
    link::{Link, REPORT_BYTES},
    tcp::QUEUE_BYTES,
};
use std::{collections::VecDeque, sync::Arc, time::Duration};
use tokio::time::Instant;

/// What a frame takes on the wire besides its body.
const OVERHEAD_BYTES: usize = 14;
/// Packets per second of a busy link. Larger packets than real ones make a simulation faster.
const PACKETS_PER_S: u64 = 100;

/// The frames that wait for one link, or are being carried.
pub(super) struct Pipe {
    /// What the sender knows of the link.
    link: Arc<Link>,
    /// What the receiver knows of its link to the sender.
    link_back: Arc<Link>,
    /// With 0, the frames that are left pass at once.
    pub(super) bytes_per_s: u64,
    lanes: [VecDeque<Carried>; LaneId::ALL.len()],
    queued_bytes: [usize; LaneId::ALL.len()],
    /// The packet on the wire: when it is through, its lane and its bytes.
    packet: Option<(Instant, LaneId, usize)>,
    /// Reports of packets, on their way back to the sender.
    reports: VecDeque<(Instant, LaneId, usize)>,
}

struct Carried {
    frame: Frame,
    fate: Fate,
    bytes_left: usize,
}

impl Pipe {
    pub(super) fn new(link: Arc<Link>, link_back: Arc<Link>) -> Self {
        let lanes = Default::default();
        Self { link, link_back, bytes_per_s: 0, lanes, queued_bytes: [0; _], packet: None, reports: VecDeque::new() }
    }

    /// Queues a frame. Returns false if its lane is full.
    pub(super) fn push(&mut self, lane: LaneId, frame: Frame, fate: Fate) -> bool {
        let bytes = frame.body.len() + OVERHEAD_BYTES;
        if self.queued_bytes[lane as usize] + bytes > QUEUE_BYTES {
            return false;
        }
        self.queued_bytes[lane as usize] += bytes;
        self.link.count_queued(lane, bytes);
        self.lanes[lane as usize].push_back(Carried { frame, fate, bytes_left: bytes });
        if self.packet.is_none() {
            self.begin_packet(Instant::now(), lane);
        }
        true
    }

    /// Puts a packet of the next lane that has frames on the wire.
    fn begin_packet(&mut self, at: Instant, after: LaneId) {
        let mut lanes = LaneId::ALL.into_iter().cycle().skip(after as usize + 1).take(LaneId::ALL.len());
        self.packet = lanes.find(|lane| self.queued_bytes[*lane as usize] > 0).map(|lane| {
            let queued = self.queued_bytes[lane as usize];
            if self.bytes_per_s == 0 {
                return (at, lane, queued);
            }
            let bytes = queued.min((self.bytes_per_s / PACKETS_PER_S).clamp(1_500, 4 * REPORT_BYTES) as usize);
            (at + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64), lane, bytes)
        });
    }

    /// When [`Self::advance`] has something to do; `None` if the pipe is empty.
    pub(super) fn next_event(&self) -> Option<Instant> {
        self.packet.iter().chain(self.reports.front()).map(|(at, ..)| *at).min()
    }

    /// Carries packets until now. Returns the frames that are through.
    pub(super) fn advance(&mut self, now: Instant) -> Vec<(LaneId, Frame, Fate)> {
        let mut through = Vec::new();
        while let Some((at, lane, mut bytes)) = self.packet.filter(|(at, ..)| *at <= now) {
            self.reports.push_back((at + self.link.round_trip(), lane, bytes));
            self.queued_bytes[lane as usize] -= bytes;
            let frames = &mut self.lanes[lane as usize];
            while frames.front().is_some_and(|first| first.bytes_left <= bytes)
                && let Some(whole) = frames.pop_front()
            {
                bytes -= whole.bytes_left;
                through.push((lane, whole.frame, whole.fate));
            }
            if let Some(begun) = frames.front_mut() {
                begun.bytes_left -= bytes;
                if begun.frame.reply {
                    self.link_back.note_arriving(begun.frame.call);
                }
            }
            self.begin_packet(at, lane);
        }
        while let Some((_, lane, bytes)) = self.reports.front().copied().filter(|(at, ..)| *at <= now) {
            self.reports.pop_front();
            self.link.count_delivered(lane, bytes as u64);
        }
        through
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        if self.next_event().is_some() {
            LaneId::ALL.into_iter().for_each(|lane| self.link.reset(lane));
        }
    }
}
