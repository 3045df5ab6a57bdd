//! Registry rows for the events of the embedded queue.
//!
//! Each daemon process stores the events that it accepts in its own numbered slots, and reuses a slot
//! once its event is deleted. The number of keys, including tombstones, therefore depends on the
//! peak backlog and not on the throughput.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::fmt;
use std::num::ParseIntError;
use std::str::FromStr;
use std::sync::Arc;

use maelstrom_base::id::ComponentName;
use maelstrom_base::time::Wall;
use maelstrom_base::wire;
use maelstrom_crdt::row::ROW_MAX;
use maelstrom_crdt::{Kind, Register, Row, Write};
use maelstrom_migrations::decode_extensible;
use serde::{Deserialize, Serialize};

use super::{Definitions, Rows};
use crate::edit::{Edit, EditError, EditOutcome};

const COMPONENT_REMOVED: &str = "the component was removed before the event was delivered";

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Slot {
    /// Random per process, so that a node with a restored disk cannot overwrite events it has lost.
    producer: u64,
    index: u32,
}

impl fmt::Display for Slot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.producer, self.index)
    }
}

impl FromStr for Slot {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (producer, index) = text.split_once('/').unwrap_or_default();
        Ok(Self {
            producer: producer.parse()?,
            index: index.parse()?,
        })
    }
}

/// Identifies one use of a slot.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EventKey {
    /// Increases with each event of the producer.
    pub sequence: u64,
    pub slot: Slot,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum EventState {
    Ready,
    /// Waits for its scheduled time or for a retry.
    Delayed,
    Dead,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct QueuedEvent {
    pub key: EventKey,
    pub id: String,
    pub component: ComponentName,
    /// When the event was first due, from which its age counts.
    pub enqueued_at: Wall,
    pub state: EventState,
    /// When a delayed event is due. Otherwise, when the event entered its state.
    pub at: Wall,
    pub attempts: u32,
    pub last_error: String,
    /// The request, encrypted because it may contain credentials.
    pub request: Row,
    pub extensions: wire::Extensions,
}

impl QueuedEvent {
    pub fn size(&self) -> usize {
        self.request.bytes.len()
    }

    /// The dead letter that this event becomes without its component. As such it raises a problem, and
    /// reaches the next component of that name, which may have another owner, only by a redrive.
    fn orphaned(&self, now: Wall) -> Self {
        Self {
            state: EventState::Dead,
            at: now,
            last_error: COMPONENT_REMOVED.to_owned(),
            ..self.clone()
        }
    }

    fn position(&self) -> (EventState, Wall, EventKey) {
        (self.state, self.at, self.key)
    }
}

/// The events of one component.
#[derive(Debug, Default)]
struct Backlog {
    events: BTreeMap<(EventState, Wall, EventKey), Arc<QueuedEvent>>,
    /// The number and the bytes of the events that await delivery.
    pending: (usize, usize),
    /// The same for the dead letters.
    dead: (usize, usize),
}

impl Backlog {
    fn usage_mut(&mut self, state: EventState) -> &mut (usize, usize) {
        match state {
            EventState::Ready | EventState::Delayed => &mut self.pending,
            EventState::Dead => &mut self.dead,
        }
    }
}

#[derive(Debug, Default)]
pub struct QueuedEventRows {
    slots: BTreeMap<Slot, Arc<QueuedEvent>>,
    backlogs: BTreeMap<ComponentName, Backlog>,
    /// The highest sequence number seen of each producer.
    pub producers: BTreeMap<u64, u64>,
}

impl Rows for QueuedEventRows {
    const KIND: Kind = Kind::QUEUED_EVENT;
    type Name = Slot;
    type Value = Arc<QueuedEvent>;
    type Stored = super::Whole;

    /// A late deletion or retry of a slot's previous event must not hide the current one, so values
    /// win over concurrent tombstones, and the highest sequence number wins among values.
    fn read(slot: &Slot, register: &Register) -> Option<Self::Value> {
        super::values(register)
            .filter_map(|bytes| decode_extensible::<Self::Value, ROW_MAX>(bytes).ok())
            .filter(|event| event.key.slot == *slot)
            .min_by_key(|event| Reverse(event.key.sequence))
    }

    fn set(definitions: &mut Definitions, slot: Slot, event: Option<Self::Value>) {
        let rows = &mut definitions.queued_events;
        if let Some(old) = super::set(&mut rows.slots, slot, event.clone())
            && let Some(backlog) = rows.backlogs.get_mut(&old.component)
        {
            let usage = backlog.usage_mut(old.state);
            *usage = (usage.0 - 1, usage.1 - old.size());
            backlog.events.remove(&old.position());
            if backlog.events.is_empty() {
                rows.backlogs.remove(&old.component);
            }
        }

        if let Some(event) = event {
            let latest = rows.producers.entry(slot.producer).or_default();
            *latest = event.key.sequence.max(*latest);
            let backlog = rows.backlogs.entry(event.component.clone()).or_default();
            let usage = backlog.usage_mut(event.state);
            *usage = (usage.0 + 1, usage.1 + event.size());
            backlog.events.insert(event.position(), event);
        }
    }
}

impl QueuedEventRows {
    pub fn contains(&self, key: &EventKey) -> bool {
        self.slots
            .get(&key.slot)
            .is_some_and(|event| event.key == *key)
    }

    /// The components that have events.
    pub fn components(&self) -> impl Iterator<Item = &ComponentName> {
        self.backlogs.keys()
    }

    /// A component's events in one state, ordered by [`QueuedEvent::at`].
    pub fn list<'a>(
        &'a self,
        component: &ComponentName,
        state: EventState,
    ) -> impl Iterator<Item = &'a Arc<QueuedEvent>> + use<'a> {
        let first = (state, Wall(0), EventKey::default());
        let events = self
            .backlogs
            .get(component)
            .map(|backlog| backlog.events.range(first..));
        events
            .into_iter()
            .flatten()
            .map(|(_, event)| event)
            .take_while(move |event| event.state == state)
    }

    /// The number and the bytes of a component's events, without dead letters.
    pub fn usage(&self, component: &ComponentName) -> (usize, usize) {
        let backlog = self.backlogs.get(component);
        backlog.map_or((0, 0), |backlog| backlog.pending)
    }

    pub fn total_usage(&self) -> (usize, usize) {
        let all = self.backlogs.values().map(|backlog| backlog.pending);
        all.fold((0, 0), |sum, usage| (sum.0 + usage.0, sum.1 + usage.1))
    }

    /// The components that have dead letters, each with their number and bytes.
    pub fn dead_letters(&self) -> impl Iterator<Item = (&ComponentName, (usize, usize))> {
        let all = self
            .backlogs
            .iter()
            .map(|(name, backlog)| (name, backlog.dead));
        all.filter(|(_, usage)| usage.0 > 0)
    }

    /// The oldest dead letters of a component that exceed `own` or, if all components together exceed
    /// `total`, its equal share of that. Both limits are (events, bytes).
    pub fn excess_dead_letters(
        &self,
        component: &ComponentName,
        own: (usize, usize),
        total: (usize, usize),
    ) -> impl Iterator<Item = &Arc<QueuedEvent>> {
        let all = self.dead_letters().map(|(_, usage)| usage);
        let sum = all.fold((0, 0), |sum, usage| (sum.0 + usage.0, sum.1 + usage.1));
        let is_full = sum.0 > total.0 || sum.1 > total.1;
        let shares = if is_full {
            self.dead_letters().count()
        } else {
            1
        };
        let limit = (own.0.min(total.0 / shares), own.1.min(total.1 / shares));

        let mut left = self
            .backlogs
            .get(component)
            .map_or((0, 0), |backlog| backlog.dead);
        self.list(component, EventState::Dead)
            .take_while(move |event| {
                let is_excess = left.0 > limit.0 || left.1 > limit.1;
                left = (left.0 - 1, left.1 - event.size());
                is_excess
            })
    }

    /// A producer's lowest `count` free slots.
    pub fn free_slots(&self, producer: u64, count: usize) -> Vec<Slot> {
        let slot = |index| Slot { producer, index };
        let mut used = self
            .slots
            .range(slot(0)..)
            .map(|(slot, _)| *slot)
            .peekable();
        (0..u32::MAX)
            .map(slot)
            .filter(|slot| used.next_if_eq(slot).is_none())
            .take(count)
            .collect()
    }

    /// The writes that delete all events of a component.
    pub(super) fn removed(&self, component: &ComponentName) -> Result<Vec<Write>, EditError> {
        let events = self
            .backlogs
            .get(component)
            .into_iter()
            .flat_map(|backlog| backlog.events.values());
        events.map(|event| write(event.key, None)).collect()
    }

    /// The writes that turn the waiting events of a removed component into dead letters.
    pub(super) fn orphaned(
        &self,
        component: &ComponentName,
        now: Wall,
    ) -> Result<Vec<Write>, EditError> {
        let ready = self.list(component, EventState::Ready);
        ready
            .chain(self.list(component, EventState::Delayed))
            .map(|event| write(event.key, Some(&event.orphaned(now))))
            .collect()
    }
}

/// Stores new events in free slots. Their senders get an acknowledgment, so an event whose component
/// was removed meanwhile is stored too, except that of a preview.
pub fn insert(events: Vec<QueuedEvent>) -> Edit {
    Edit::new(move |definitions, now| {
        let mut writes = Vec::new();
        for event in &events {
            if definitions.versions(&event.component).is_some() {
                writes.push(write(event.key, Some(event))?);
            } else if definitions.previews.of(&event.component).is_none() {
                writes.push(write(event.key, Some(&event.orphaned(now)))?);
            }
        }
        Ok(EditOutcome::of(writes))
    })
}

/// Replaces or deletes the events that still exist.
pub fn update(changes: BTreeMap<EventKey, Option<QueuedEvent>>) -> Edit {
    Edit::new(move |definitions, _| {
        let changes = changes
            .iter()
            .filter(|(key, _)| definitions.queued_events.contains(key));
        let writes = changes.map(|(key, event)| write(*key, event.as_ref()));
        Ok(EditOutcome::of(writes.collect::<Result<Vec<_>, _>>()?))
    })
}

fn write(key: EventKey, event: Option<&QueuedEvent>) -> Result<Write, EditError> {
    let bytes = event
        .map(wire::encode)
        .transpose()
        .map_err(|error| EditError::Rejected(error.to_string()))?;
    QueuedEventRows::write(&key.slot, bytes.map(super::row))
}

#[cfg(test)]
mod tests {
    use maelstrom_base::id::NodeId;
    use maelstrom_crdt::{Hlc, Registry, WritePrecondition};

    use super::*;
    use crate::rows::components::{self, ComponentRows};
    use crate::rows::json_row;
    use crate::rows::previews::{Preview, PreviewRows};

    fn enqueue(registry: &mut Registry, sequence: u64) -> QueuedEvent {
        let slot = Definitions::of(registry).queued_events.free_slots(7, 1)[0];
        let event = QueuedEvent {
            key: EventKey { sequence, slot },
            id: sequence.to_string(),
            component: "mail".parse().unwrap(),
            enqueued_at: Wall(1),
            state: EventState::Ready,
            at: Wall(1),
            attempts: 0,
            last_error: String::new(),
            request: crate::secrets::plain(b"request"),
            extensions: wire::Extensions::new(),
        };
        registry
            .write(vec![write(event.key, Some(&event)).unwrap()], Wall(1))
            .unwrap();
        event
    }

    fn settle(registry: &mut Registry, key: EventKey, next: Option<QueuedEvent>, at: Wall) {
        let outcome = update([(key, next)].into()).check(&Definitions::of(registry), at);
        registry.write(outcome.unwrap().writes, at).unwrap();
    }

    fn sync(from: &Registry, to: &mut Registry) {
        for (key, register) in from.registers() {
            to.merge(key.clone(), register.clone());
        }
    }

    #[test]
    fn dead_letters_have_their_own_bound_and_the_oldest_exceed_it() {
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        for sequence in 0..5 {
            let mut event = enqueue(&mut registry, sequence);
            event.state = EventState::Dead;
            event.at = Wall(10 - sequence);
            settle(&mut registry, event.key, Some(event), Wall(2));
        }
        let waiting = enqueue(&mut registry, 5);
        let rows = Definitions::of(&registry).queued_events;
        assert_eq!(rows.usage(&waiting.component), (1, waiting.size()));
        assert_eq!(rows.total_usage(), (1, waiting.size()));
        let excess = |own, total| {
            let events = rows.excess_dead_letters(&waiting.component, own, total);
            events.map(|event| event.key.sequence).collect::<Vec<_>>()
        };
        let any = (usize::MAX, usize::MAX);
        assert_eq!(excess((5, usize::MAX), any), [0; 0]);
        assert_eq!(excess((3, usize::MAX), any), [4, 3]);
        assert_eq!(excess(any, (usize::MAX, 4 * waiting.size())), [4]);
    }

    #[test]
    fn events_outlast_their_component_as_dead_letters_except_in_a_preview() {
        for (is_preview, kept) in [(false, 4), (true, 0)] {
            let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
            let mut late = enqueue(&mut registry, 0);
            let name = late.component.clone();
            for (sequence, state) in [(1, EventState::Delayed), (2, EventState::Dead)] {
                let mut event = enqueue(&mut registry, sequence);
                event.state = state;
                settle(&mut registry, event.key, Some(event), Wall(2));
            }

            let doc = serde_json::json!({"image": "mail"});
            let preview = Preview {
                name: "shop--pr".parse().unwrap(),
                expires: Wall(1),
                is_terminating: true,
                components: [name.clone()].into(),
                volumes: [].into(),
            };
            let rows = vec![
                ComponentRows::write(&name, Some(json_row(&doc))).unwrap(),
                PreviewRows::write(&preview.name, is_preview.then(|| json_row(&preview))).unwrap(),
            ];
            registry.write(rows, Wall(3)).unwrap();

            // This one was admitted before the removal, and is written after it.
            late.key.sequence = 3;
            late.key.slot.index = 3;
            let removal = components::remove(name.clone(), WritePrecondition::Any);
            for edit in [removal, insert(vec![late])] {
                let outcome = edit.check(&Definitions::of(&registry), Wall(4));
                registry.write(outcome.unwrap().writes, Wall(4)).unwrap();
            }

            let rows = Definitions::of(&registry).queued_events;
            assert_eq!(rows.usage(&name), (0, 0));
            assert_eq!(rows.list(&name, EventState::Dead).count(), kept);
        }
    }

    #[test]
    fn tombstones_do_not_grow_with_throughput() {
        let mut registry = Registry::restore(NodeId(1), Hlc::default(), []);
        let kept = enqueue(&mut registry, 0);
        for sequence in 1..100 {
            let event = enqueue(&mut registry, sequence);
            settle(&mut registry, event.key, None, Wall(2));
        }
        assert_eq!(registry.registers().count(), 2);
        assert!(Definitions::of(&registry).queued_events.contains(&kept.key));
    }

    #[test]
    fn a_late_result_does_not_affect_the_next_event_in_the_slot() {
        for is_retry in [false, true] {
            let [mut producer, mut stale] =
                [1, 2].map(|id| Registry::restore(NodeId(id), Hlc::default(), []));
            let mut first = enqueue(&mut producer, 1);
            sync(&producer, &mut stale);
            settle(&mut producer, first.key, None, Wall(2));
            let second = enqueue(&mut producer, 2);
            assert_eq!(first.key.slot, second.key.slot);

            first.attempts += 1;
            for registry in [&mut producer, &mut stale] {
                settle(
                    registry,
                    first.key,
                    is_retry.then(|| first.clone()),
                    Wall(9),
                );
            }
            sync(&stale, &mut producer);

            assert!(
                Definitions::of(&producer)
                    .queued_events
                    .contains(&second.key)
            );
        }
    }
}
