//! Incremental evaluation of the placement algorithm in [`super`], limited to the edges (candidate
//! placements of one instance on one node) that a change affects.
//!
//! A task is one edge to (re-)evaluate. Tasks run in priority order, and a decision depends only on
//! earlier edges, so everything before a task is final. A changed decision queues later tasks: the
//! component's next edge, the node's first allocation that no longer fits and, if memory was freed,
//! the edges that the node had rejected.

use maelstrom_base::id::NodeId;

use super::allocations::{ABOVE_MIN, Allocation, HARD, MemoryLimits};
use super::rank::{NodeRanking, RankedNode};
use super::{ComponentPlan, NodePlan, Placement, PlacementCandidate, PlacementPriority, Planner};

/// Placeholder host of the [`START`] sentinel.
pub(super) const NO_HOST: u32 = u32::MAX;

/// Sentinel key that sorts before every real candidate placement, whose cost is never 0.
pub(super) const START: PlacementPriority = PlacementPriority {
    level: 0,
    cost: 0,
    node: NodeId(0),
};

/// The result of searching one priority level for a component's next candidate placement.
enum CandidateSearchResult {
    Edge(PlacementPriority, u32),
    /// No candidate placements remain at this priority level.
    End,
    /// No node has capacity from here on, at this level or a later one of the same kind (soft or
    /// hard).
    Full,
}

impl Planner {
    /// Queues this candidate placement for evaluation. The component's lower-priority candidates
    /// are evaluated after it.
    pub(super) fn trigger(&mut self, entry: u32, at: PlacementPriority, host: u32) {
        let this = &mut self.entries[entry as usize];
        // Queue only the component's earliest candidate, because evaluation continues through all
        // later ones.
        if this.pending.is_none_or(|pending| at < pending) {
            this.pending = Some(at);
            self.tasks.push(std::cmp::Reverse(PlacementCandidate {
                at,
                name: this.name.clone(),
                entry,
                host,
            }));
        }
    }

    pub(super) fn step(&mut self, task: &PlacementCandidate) {
        let at = task.at;
        let entry = task.entry;
        let host = task.host;
        let this = &mut self.entries[entry as usize];
        if this.pending != Some(at) {
            return;
        }
        this.pending = None;

        let count = this.want.count() as usize;
        let mut held = this
            .placements
            .partition_point(|placement| placement.at < at);
        let is_placed = this
            .placements
            .get(held)
            .is_some_and(|placement| placement.at == at);
        let is_requested = host != NO_HOST && held < count && self.is_candidate(entry, host, at);
        let is_accepted = is_requested && self.admits(entry, host, at);
        if is_requested && !is_accepted {
            self.hosts[host as usize].may_have_rejected = true;
            // Record the rejection now, because memory may be freed before this component's
            // evaluation finishes.
            self.spilled.insert(entry);
        }

        match (is_placed, is_accepted) {
            (false, true) => self.place(entry, held, Placement { at, host }),
            (true, false) => self.remove_placement(entry, held),
            (true, true) | (false, false) => {}
        }
        held += usize::from(is_accepted);

        // Continue with the earlier of the next existing placement and the next candidate.
        let own = self.entries[entry as usize]
            .placements
            .get(held)
            .map(|placement| (placement.at, placement.host));
        let candidate = if held < count {
            self.next_edge(entry, at)
        } else {
            None
        };
        match own.into_iter().chain(candidate).min() {
            Some((at, host)) => self.trigger(entry, at, host),
            None => self.finish(entry),
        }
    }

    /// Whether the component may request this placement, given node eligibility, the per-node limit
    /// and its existing placements on the node.
    fn is_candidate(&self, entry: u32, host: u32, at: PlacementPriority) -> bool {
        let this = &self.entries[entry as usize];
        let node = &self.hosts[host as usize];
        let round = round_of(at.level);
        if round >= this.want.max_per_node.get() || !self.fits(this, node) {
            return false;
        }

        let has = |flag: u32, round| {
            let level = flag | this.level(round);
            this.has_placement(PlacementPriority { level, ..at })
        };
        match (at.level >= HARD, round) {
            (false, 0) => true,
            (true, 0) => !has(0, 0),
            (false, _) => has(0, round - 1),
            (true, _) => has(HARD, round - 1) || (has(0, round - 1) && !has(0, round)),
        }
    }

    /// Whether the node could run the component if it were empty.
    pub(super) fn fits(&self, entry: &ComponentPlan, host: &NodePlan) -> bool {
        self.unschedulable_reason(entry, host).is_none()
    }

    fn admits(&self, entry: u32, host: u32, at: PlacementPriority) -> bool {
        let this = &self.entries[entry as usize];
        let node = &self.hosts[host as usize];
        node.allocations.admits(
            (at.level, at.cost, &this.name),
            this.want.reserve,
            node.bounds(),
        )
    }

    fn next_edge(
        &mut self,
        entry: u32,
        after: PlacementPriority,
    ) -> Option<(PlacementPriority, u32)> {
        let mut level = after.level;
        let mut from = Some((after.cost, after.node));
        loop {
            level = match self.next_in_level(entry, level, from) {
                CandidateSearchResult::Edge(at, host) => return Some((at, host)),
                CandidateSearchResult::End => self.entries[entry as usize].level_after(level)?,
                CandidateSearchResult::Full => {
                    // The cluster is full, so record a rejection without checking each node.
                    self.spilled.insert(entry);
                    if level >= HARD {
                        return None;
                    }
                    HARD
                }
            };
            from = None;
        }
    }

    fn next_in_level(
        &mut self,
        entry: u32,
        level: u32,
        from: Option<(u64, NodeId)>,
    ) -> CandidateSearchResult {
        if !self.entries[entry as usize].rank.is_built() {
            let keep = NodeRanking::kept(self.entries[entry as usize].want.count());
            self.build_rank(entry, Some(keep));
        }

        let mut position = from.map_or(0, |(cost, node)| {
            self.entries[entry as usize].rank.after(cost, node)
        });
        loop {
            while let Some(RankedNode { cost, node, host }) =
                self.entries[entry as usize].rank.get(position)
            {
                let at = PlacementPriority { level, cost, node };
                if self.is_candidate(entry, host, at) {
                    return CandidateSearchResult::Edge(at, host);
                }
                position += 1;
            }

            // The ranking may hold only the best nodes. Rank the rest only if one of them may have room.
            let rank = &self.entries[entry as usize].rank;
            if rank.is_complete() {
                return CandidateSearchResult::End;
            }
            let last = rank.last().map(|last| (last.cost, last.node)).max(from);
            if !self.has_capacity(entry, level, last.map_or(0, |(cost, _)| cost)) {
                return CandidateSearchResult::Full;
            }
            self.build_rank(entry, None);
            position = last.map_or(0, |(cost, node)| {
                self.entries[entry as usize].rank.after(cost, node)
            });
        }
    }

    fn build_rank(&mut self, entry: u32, keep: Option<usize>) {
        self.entries[entry as usize].rank = self.rank(&self.entries[entry as usize], keep);
    }

    /// Ranks the nodes for a component, and keeps the first `keep`.
    pub(super) fn rank(&self, entry: &ComponentPlan, keep: Option<usize>) -> NodeRanking {
        let hosts = self.host_of.values().map(|host| {
            let known = &self.hosts[*host as usize];
            (known.id, known.inverse_weight, *host)
        });
        NodeRanking::build(&entry.key, hosts, keep)
    }

    /// Whether any node may accept an instance at or after this level and cost. Allows false
    /// positives, and avoids walking all nodes of a full cluster. Memory freed later is offered to
    /// all `spilled` components.
    fn has_capacity(&mut self, entry: u32, level: u32, cost: u64) -> bool {
        let this = &self.entries[entry as usize];
        let has_headroom = |host: &NodePlan| {
            host.allocations
                .admits((level, cost, &this.name), this.want.reserve, host.bounds())
        };

        if self
            .hosts
            .iter()
            .any(|host| self.fits(this, host) && has_headroom(host))
        {
            return true;
        }

        for host in &mut self.hosts {
            host.may_have_rejected = true;
        }
        false
    }

    fn place(&mut self, entry: u32, position: usize, placement: Placement) {
        self.save_targets(entry);
        let this = &mut self.entries[entry as usize];
        this.placements.insert(position, placement);
        this.last = this.placements.last().map(|last| last.at);

        let PlacementPriority { level, cost, .. } = placement.at;
        let allocation = Allocation {
            level,
            cost,
            name: this.name.clone(),
            entry,
            reserve: this.want.reserve,
        };
        self.hosts[placement.host as usize]
            .allocations
            .insert(allocation);
        self.recheck_after(entry, placement);
    }

    pub(super) fn remove_placement(&mut self, entry: u32, position: usize) {
        self.save_targets(entry);
        let this = &mut self.entries[entry as usize];
        let placement = this.placements.remove(position);
        this.last = this.placements.last().map(|last| last.at);

        let host = &mut self.hosts[placement.host as usize];
        host.allocations
            .remove((placement.at.level, placement.at.cost, &this.name));
        self.recheck_after(entry, placement);
        self.offer_freed(placement.host, Some((placement.at, entry)));
    }

    /// After a placement is added or removed, queues re-evaluation of the first lower-priority
    /// allocation on that node that no longer fits.
    fn recheck_after(&mut self, entry: u32, placement: Placement) {
        let host = &self.hosts[placement.host as usize];
        let priority = (
            placement.at.level,
            placement.at.cost,
            &self.entries[entry as usize].name,
        );
        self.displace(
            placement.host,
            host.allocations
                .first_over(Some(priority), host.bounds())
                .map(|over| (over.entry, over.level, over.cost)),
        );
    }

    fn displace(&mut self, host: u32, over: Option<(u32, u32, u64)>) {
        if let Some((entry, level, cost)) = over {
            let node = self.hosts[host as usize].id;
            self.trigger(entry, PlacementPriority { level, cost, node }, host);
        }
    }

    /// Sets the load bound of a node.
    pub(super) fn set_limit(&mut self, host: u32, limit: u64) {
        let this = &mut self.hosts[host as usize];
        let before = std::mem::replace(&mut this.limit, limit);
        if limit < before {
            let over = this
                .allocations
                .first_over(None, this.bounds())
                .map(|over| (over.entry, over.level, over.cost));
            self.displace(host, over);
        } else if before < limit && before < this.node.capacity {
            self.offer_freed(host, None);
        }
    }

    /// Requeues the placements that a node had rejected, after memory was freed on it. If `behind`
    /// is set, considers only placements that sort after it.
    fn offer_freed(&mut self, host: u32, behind: Option<(PlacementPriority, u32)>) {
        if !self.hosts[host as usize].may_have_rejected {
            return;
        }

        let mut rejected_any = false;
        let spilled: Vec<u32> = self.spilled.iter().copied().collect();
        for entry in spilled {
            let this = &self.entries[entry as usize];
            let node = &self.hosts[host as usize];
            if !self.fits(this, node) {
                continue;
            }

            for at in this.rejected_edges(node) {
                rejected_any = true;
                let is_behind = behind.is_none_or(|(freed, by)| {
                    (at.level, at.cost, &this.name)
                        > (freed.level, freed.cost, &self.entries[by as usize].name)
                });
                let is_queued = this.pending.is_some_and(|pending| pending <= at);
                if is_behind && !is_queued && self.admits(entry, host, at) {
                    self.trigger(entry, at, host);
                    break;
                }
            }
        }

        self.hosts[host as usize].may_have_rejected = rejected_any;
    }

    /// Queues a candidate placement on this node for every component that could use it. A new node
    /// is also added to all cached rankings.
    pub(super) fn offer(&mut self, host: u32, is_new: bool) {
        for entry in 0..u32::try_from(self.entries.len()).unwrap_or(u32::MAX) {
            let this = &mut self.entries[entry as usize];
            let node = &self.hosts[host as usize];
            let count = this.want.count() as usize;
            if count == 0 && !this.rank.is_built() {
                continue;
            }

            let cost = this.key.cost(node.id, node.inverse_weight);
            let node = node.id;
            if is_new {
                this.rank.insert(RankedNode { cost, node, host });
            }

            let at = PlacementPriority {
                level: 0,
                cost,
                node,
            };
            let satisfied =
                this.placements.len() >= count && this.last.is_none_or(|last| last < at);
            if !satisfied && self.fits(&self.entries[entry as usize], &self.hosts[host as usize]) {
                self.trigger(entry, at, host);
            }
        }
    }

    /// Finishes evaluating a component: records whether any node rejected it, and trims its cached
    /// node ranking.
    fn finish(&mut self, entry: u32) {
        if self.has_spilled(entry) {
            self.spilled.insert(entry);
        } else {
            self.spilled.remove(&entry);
        }
        let this = &mut self.entries[entry as usize];
        this.rank.trim(NodeRanking::kept(this.want.count()));
    }

    /// Whether a node may have rejected an instance. Allows false positives.
    fn has_spilled(&self, entry: u32) -> bool {
        let this = &self.entries[entry as usize];
        if this.placements.len() < this.want.count() as usize {
            return true;
        }
        let Some(last) = this.placements.last() else {
            return false;
        };

        let end = this.rank.after(last.at.cost, last.at.node);
        if last.at.level > 0 || end == 0 {
            return true;
        }
        let first = this.rank.first(end);
        first
            .last()
            .is_none_or(|ranked| ranked.node != last.at.node)
            || first
                .iter()
                .filter(|ranked| self.fits(this, &self.hosts[ranked.host as usize]))
                .count()
                != this.placements.len()
    }
}

/// The inverse of [`ComponentPlan::level`].
fn round_of(level: u32) -> u32 {
    level & !(HARD | ABOVE_MIN)
}

impl ComponentPlan {
    /// The priority level of an instance on a node that already has `round` of them.
    pub(super) fn level(&self, round: u32) -> u32 {
        if round < self.want.min.max(1) {
            round
        } else {
            ABOVE_MIN | round
        }
    }

    pub(super) fn has_placement(&self, at: PlacementPriority) -> bool {
        self.placements
            .binary_search_by_key(&at, |placement| placement.at)
            .is_ok()
    }

    /// Returns the next priority level that may have candidate placements.
    fn level_after(&self, level: u32) -> Option<u32> {
        let round = round_of(level) + 1;
        let again = round < self.want.max_per_node.get();
        if level < HARD {
            // If no node accepted an instance at this level, none will accept another within its
            // load bound, so skip to the hard levels.
            let some = again
                && self
                    .placements
                    .iter()
                    .any(|placement| placement.at.level == level);
            return Some(if some { self.level(round) } else { HARD });
        }
        // Stop at the number of placed instances: no node can have more, so higher levels have no
        // candidates.
        (again && round as usize <= self.placements.len()).then_some(HARD | self.level(round))
    }

    /// Returns the candidate placements that this node has rejected so far: at most one within its
    /// load bound (soft) and one beyond it (hard).
    fn rejected_edges(&self, host: &NodePlan) -> impl Iterator<Item = PlacementPriority> + use<> {
        let edge = |flag: u32, round| PlacementPriority {
            level: flag | self.level(round),
            cost: self.key.cost(host.id, host.inverse_weight),
            node: host.id,
        };
        let limit = self.want.max_per_node.get();
        let soft = (0..limit)
            .find(|round| !self.has_placement(edge(0, *round)))
            .unwrap_or(limit);
        let hard = (soft..limit)
            .find(|round| !self.has_placement(edge(HARD, *round)))
            .unwrap_or(limit);

        let end = if self.placements.len() < self.want.count() as usize {
            None
        } else {
            self.last
        };
        let was_considered = move |at: &PlacementPriority| end.is_none_or(|end| *at < end);
        let soft = (soft < limit).then(|| edge(0, soft)).filter(was_considered);
        let hard = (hard < limit)
            .then(|| edge(HARD, hard))
            .filter(was_considered);
        soft.into_iter().chain(hard)
    }
}

impl NodePlan {
    pub(super) fn bounds(&self) -> MemoryLimits {
        MemoryLimits {
            limit: self.limit,
            capacity: self.node.capacity,
        }
    }
}
