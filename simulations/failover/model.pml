/* The failover of one project on three nodes, as in src/model/failover.rs. `scripts/model-check` runs it.
 *
 * A node has three rows, which travel one by one, at any time or never: the OFFER, the highest CLAIM, and the restore
 * EPOCH, whose remainder by 3 is the node that holds the data. There is no failure detector, so any standby may claim at
 * any time, and needs no wait for a sealed offer.
 * No node is ever obliged to act, which covers a home that leaves its offer alone, with a failed disk or after a crash.
 * Crashes, sleeps, snapshots and time are unbounded; offers and claims are bounded.
 *
 * The simulator covers what is left out: clock drift, membership changes, lost disks, several volumes, moves, manual
 * restores, releases, and when to withdraw. */
#ifndef L
#define L 1            /* the lease, in ticks */
#endif
#ifndef OFFERS
#define OFFERS 2
#endif
#ifndef CLAIMS
#define CLAIMS 2
#endif
#define FREE 3         /* no lease */
#define WITHDRAWN 0
#define SEALED 1
#define TIMED 2
#define IDLE 0
#define PUBLISHED 1
#define PROPOSED 2
#define CONFIRMED 3

/* Each mutant removes a rule, and must violate an assertion. */
#define renews_without_majority 1
#define claims_ignored 2
#define sealed_but_free 3
#define sealed_after_wake 4
#define wait_too_short 5
#define newer_offer_ignored 6
#define starts_at_commit 7
#define never_outbids 8
#define no_watchdog 9
#define crash_renews_point 10
/* So must each witness, or the model would be safe by doing nothing. */
#define reach_lossless_takeover 21
#define reach_lossy_takeover 22
#define reach_outbid 23
#ifndef M
#define M 0
#endif

/* "behind" counts the ticks of acknowledged writes that a copy lacks. No node can read it. */
typedef Node {
    /* On disk. `offer` is its number times 3, plus its home. */
    unsigned claim : 4; unsigned epoch : 4;
    unsigned offer : 5; unsigned terms : 2; unsigned offer_epoch : 4; unsigned offer_behind : 2;
    unsigned behind : 2; unsigned may_lose : 2; unsigned left : 2;
    /* `sealed` says that a majority has acknowledged the offer, and that nothing has run since its point. */
    unsigned running : 1; unsigned sealed : 1;
    /* In the daemon. `granted` is the lease once the offer is acknowledged. */
    unsigned step : 2; unsigned granted : 2; unsigned waited : 2; unsigned mine : 4;
    unsigned claimed : 5; unsigned claimed_terms : 2; unsigned claimed_behind : 2;
    unsigned has_point : 1; unsigned unchanged : 1; unsigned age : 2; unsigned point_behind : 2
};
Node n[3];
byte offers, claims;
hidden byte k, writer, top;
hidden byte one_writer, loss_within_bound, recovers, witness_unreached;

#define home(i) (n[i].epoch % 3 == i)
#define more(x) x = (x <= L -> x + 1 : x)
#define less(x) x = (x > 0 && x < FREE -> x - 1 : x)
#define min(a, b) (a < b -> a : b)
#define when(c, s) if :: c -> s :: else -> skip fi
#define uncontested(i, j) (n[j].claim <= n[i].epoch || M == claims_ignored)

inline idle(i) {
    n[i].step = IDLE; n[i].granted = 0; n[i].mine = 0; n[i].claimed = 0; n[i].claimed_terms = 0; n[i].claimed_behind = 0
}
inline forget(i) { n[i].has_point = 0; n[i].unchanged = 0; n[i].age = 0; n[i].point_behind = 0 }

inline publish(i, kind, lease) {
    offers++; n[i].offer = (n[i].offer / 3 + 1) * 3 + i; n[i].terms = kind; n[i].offer_epoch = n[i].epoch;
    n[i].offer_behind = (kind == WITHDRAWN -> 0 : n[i].point_behind);
    n[i].step = PUBLISHED; n[i].granted = lease; n[i].sealed = 0;
    when(kind != SEALED || M != sealed_but_free, n[i].left = min(n[i].left, n[i].granted));
    when(M == renews_without_majority, n[i].left = n[i].granted)
}
inline learn_offer(i, j) {
    n[i].offer = n[j].offer; n[i].terms = n[j].terms; n[i].offer_epoch = n[j].offer_epoch;
    n[i].offer_behind = n[j].offer_behind; n[i].waited = 0; n[i].sealed = 0;
    when(n[i].step == PUBLISHED, idle(i))
}
/* A node that holds no data gives up its lease. It is NOT stopped here: its daemon may be too slow for that. */
inline learn_epoch(i, j) { n[i].epoch = n[j].epoch; n[i].left = FREE; n[i].waited = 0; n[i].sealed = 0; idle(i); forget(i) }
inline propose(i) {
    idle(i); claims++; n[i].step = PROPOSED;
    n[i].mine = ((n[i].claim > n[i].epoch -> n[i].claim : n[i].epoch) / 3 + 1) * 3 + i; n[i].claim = n[i].mine;
    when(!home(i), n[i].claimed = n[i].offer; n[i].claimed_terms = n[i].terms; n[i].claimed_behind = n[i].offer_behind)
}
inline commit(i) {
    when(!home(i), n[i].behind = n[i].claimed_behind; n[i].may_lose = (n[i].claimed_terms == TIMED -> L : 0);
        when(M != starts_at_commit, n[i].left = 0));
    n[i].epoch = n[i].mine; n[i].waited = 0; n[i].sealed = 0; idle(i); forget(i)
}
/* The copy of node i becomes the project's data. */
inline adopt(i) {
    loss_within_bound = (n[i].behind <= n[i].may_lose); assert(loss_within_bound);
    witness_unreached = !(M == reach_lossless_takeover && i > 0 && n[i].may_lose == 0
        || M == reach_lossy_takeover && n[i].behind == L || M == reach_outbid && i == 0 && n[0].epoch > 0);
    assert(witness_unreached);
    n[i].behind = 0; n[i].may_lose = 0
}

#define may_offer(i) (home(i) && n[i].step <= PUBLISHED && offers < OFFERS)
#define may_outbid(i) (home(i) && !uncontested(i, i) && M != never_outbids)
#define may_take(i) (!home(i) && n[i].terms != WITHDRAWN && n[i].offer_epoch == n[i].epoch \
    && n[i].offer % 3 == n[i].epoch % 3 && (n[i].terms == SEALED || n[i].waited >= L - (M == wait_too_short)))
#define acknowledges(j, i) (n[i].step == PUBLISHED && n[j].offer == n[i].offer && n[j].epoch == n[i].epoch \
    && uncontested(i, j) && uncontested(i, i))
#define agrees(j, i) (n[j].claim == n[i].mine && n[j].epoch <= n[i].epoch \
    && (home(i) || n[j].offer <= n[i].claimed || M == newer_offer_ignored))
#define confirms(j, i) (n[i].step == PROPOSED && agrees(j, i) && agrees(i, i))

#define PAIR(i, j) \
    :: d_step { n[j].offer > n[i].offer -> learn_offer(i, j) } \
    :: d_step { n[j].epoch > n[i].epoch -> learn_epoch(i, j) } \
    :: d_step { n[j].claim > n[i].claim -> n[i].claim = n[j].claim } \
    :: d_step { acknowledges(j, i) -> n[i].left = n[i].granted; n[i].sealed = (n[i].terms == SEALED); idle(i); \
        when(n[i].left == 0, n[i].running = 0) } \
    :: d_step { confirms(j, i) -> n[i].step = CONFIRMED }

#define NODE(i) \
    :: d_step { home(i) && !n[i].running && n[i].left > 0 -> \
        one_writer = (n[0].running + n[1].running + n[2].running == 0); assert(one_writer); \
        adopt(i); n[i].running = 1; when(M != sealed_after_wake, n[i].unchanged = 0) } \
    :: d_step { n[i].running -> n[i].running = 0 } \
    :: d_step { may_offer(i) && n[i].may_lose == 0 -> n[i].has_point = 1; n[i].unchanged = !n[i].running; n[i].age = 0; \
        n[i].point_behind = n[i].behind } \
    :: d_step { may_offer(i) && !n[i].has_point && (n[i].sealed || M == crash_renews_point && n[i].terms == TIMED) -> \
        n[i].has_point = 1; n[i].unchanged = !n[i].running; n[i].age = 0; n[i].point_behind = n[i].offer_behind } \
    :: d_step { may_offer(i) -> publish(i, WITHDRAWN, FREE) } \
    :: d_step { may_offer(i) && n[i].unchanged && !n[i].running -> publish(i, SEALED, 0) } \
    :: d_step { may_offer(i) && n[i].has_point && n[i].age < L -> n[i].unchanged = 0; publish(i, TIMED, L - n[i].age) } \
    :: d_step { claims < CLAIMS && (may_take(i) || may_outbid(i)) -> propose(i) } \
    :: d_step { n[i].step == CONFIRMED -> commit(i) } \
    :: d_step { idle(i); forget(i); n[i].waited = 0; when(M == no_watchdog && n[i].running, n[i].left = FREE) } \
    :: d_step { idle(i); forget(i); n[i].waited = 0; n[i].running = 0; when(n[i].left != FREE, n[i].left = 0) }

inline tick() {
    writer = (n[0].running -> 0 : (n[1].running -> 1 : (n[2].running -> 2 : 3)));
    for (k : 0 .. 2) {
        when(writer < 3, when(k != writer, more(n[k].behind)); when(n[k].terms != WITHDRAWN, more(n[k].offer_behind));
            when(n[k].claimed_terms != WITHDRAWN, more(n[k].claimed_behind)); when(n[k].has_point, more(n[k].point_behind)));
        when(n[k].has_point && !n[k].unchanged, n[k].age++; when(n[k].age >= L, forget(k)));
        when(!home(k) && n[k].terms != WITHDRAWN && n[k].waited < L, n[k].waited++);
        less(n[k].left); less(n[k].granted); when(n[k].left == 0, n[k].running = 0)
    }
    skip
}
inline sync() {
    for (k : 0 .. 8) {
        when(n[k % 3].offer > n[k / 3].offer, learn_offer((k / 3), (k % 3)));
        when(n[k % 3].epoch > n[k / 3].epoch, learn_epoch((k / 3), (k % 3)));
        when(n[k % 3].claim > n[k / 3].claim, n[k / 3].claim = n[k % 3].claim)
    }
    skip
}
/* From every state: once all nodes are connected, the home gets free without an operator, on data within the bound. */
inline heal() {
    sync(); top = n[0].epoch % 3;
    when(may_outbid(top), propose(top); sync(); when(confirms((top + 1) % 3, top), commit(top)));
    publish(top, WITHDRAWN, FREE); sync();
    recovers = acknowledges((top + 1) % 3, top); assert(recovers);
    loss_within_bound = (n[top].behind <= n[top].may_lose); assert(loss_within_bound)
}

active proctype cluster() {
    d_step { n[0].left = FREE; n[1].left = FREE; n[2].left = FREE; n[1].behind = L + 1; n[2].behind = L + 1 };
    do
    NODE(0) NODE(1) NODE(2) PAIR(0, 1) PAIR(0, 2) PAIR(1, 0) PAIR(1, 2) PAIR(2, 0) PAIR(2, 1)
    :: d_step { tick() }
    :: d_step { heal() }; break
    od
}
