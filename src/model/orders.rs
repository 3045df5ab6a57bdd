//! What operators have ordered for a component beside its definition: that it is stopped, or that its
//! instances end.
//!
//! Kept apart from the definition, so that a deploy at the same moment does not undo an order.

use serde::{Deserialize, Serialize};

use crate::base::time::Wall;
use crate::model::volume_move::Access;

/// The orders for one component. They stay in force after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Orders {
    /// Nothing of it runs until it is started again.
    #[serde(default)]
    pub is_stopped: bool,
    /// When its instances were last ordered to end. A later order has a later time.
    #[serde(default)]
    pub ended: Wall,
    /// What the moves of its volumes allow on this node. Each node works that out for itself.
    #[serde(skip)]
    pub access: Access,
}

impl Orders {
    /// Reads the copies of one row that were written at the same time, the latest first. `None` is a
    /// deletion. What any of them orders is in force, because it was acknowledged: the latest end, and the
    /// stop of a component whatever else was ordered meanwhile.
    pub fn read<'a>(copies: impl IntoIterator<Item = Option<&'a [u8]>>) -> Option<Self> {
        let mut copies = copies.into_iter();
        // A copy that cannot be read is of a later release.
        let parse = |bytes: &[u8]| serde_json::from_slice::<Self>(bytes).unwrap_or_default();
        let latest = parse(copies.next()??);
        let others = copies.flatten().map(parse);
        Some(others.fold(latest, |all, one| Self {
            is_stopped: all.is_stopped || one.is_stopped,
            ended: all.ended.max(one.ended),
            ..all
        }))
    }

    /// The same, with the order that all instances end that run now.
    #[must_use]
    pub fn end(self, now: Wall) -> Self {
        Self {
            ended: now.max(Wall(self.ended.0.saturating_add(1))),
            ..self
        }
    }

    /// Stops the component, or lets it start again.
    #[must_use]
    pub fn stop(self, is_stopped: bool) -> Self {
        Self { is_stopped, ..self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(copies: &[Option<Orders>]) -> Option<Orders> {
        let bytes = copies
            .iter()
            .map(|copy| copy.map(|orders| serde_json::to_vec(&orders).expect("plain data")));
        let bytes: Vec<Option<Vec<u8>>> = bytes.collect();
        Orders::read(bytes.iter().map(Option::as_deref))
    }

    #[test]
    fn no_order_is_undone_by_another_one_at_the_same_time() {
        let [none, stop] = [false, true].map(|is_stopped| Orders::default().stop(is_stopped));
        let both = Some(stop.end(Wall(5)));
        assert_eq!(read(&[Some(none.end(Wall(5))), Some(stop)]), both);
        assert_eq!(read(&[Some(stop), Some(none.end(Wall(5)))]), both);
        assert_eq!(
            read(&[Some(none), Some(none.end(Wall(5)))]),
            Some(none.end(Wall(5)))
        );
        assert_eq!(read(&[Some(stop), None]), Some(stop));
    }

    #[test]
    fn a_component_that_was_removed_later_has_no_orders() {
        let stop = Orders::default().stop(true);
        assert_eq!(read(&[None, Some(stop)]), None);
        assert_eq!(read(&[]), None);
    }
}
