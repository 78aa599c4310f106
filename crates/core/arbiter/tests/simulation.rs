//! Moves a store between three locations while other moves and claims come between any two requests. Requests and
//! responses are lost, and a request may be applied again at any later time.
//!
//! The properties: at most one location is active, it has every claim that was granted, and one `finish` ends a move.

#[path = "../../../../tests/prng.rs"]
mod prng;

use pollux_arbiter::relocation::{self, Change, Item, Movable, Move};
use pollux_arbiter::{ArbiterId, Claim, Location, Marker, MarkerState, Secret};
use pollux_types::Generation;
use prng::Xorshift;
use std::cell::RefCell;

const ID: ArbiterId = ArbiterId([1; 16]);
/// The locations that the URLs `0` to `3` lead to. The last one is another name of the first.
const URLS: [usize; 4] = [0, 1, 2, 0];
const SEEDS: u64 = 20_000;
/// How many processes may be suspended at once.
const MAX_DEPTH: u32 = 3;

#[derive(Clone, Default)]
struct Store {
    marker: Option<Marker>,
    content: Vec<Item>,
}

#[derive(Clone)]
struct Write {
    location: usize,
    expected: Option<Marker>,
    clears: bool,
    added: Vec<Item>,
    new: Marker,
}

struct World {
    random: Xorshift,
    stores: [Store; 3],
    granted: Vec<Item>,
    sent: Vec<Write>,
    depth: u32,
    has_faults: bool,
}

impl World {
    fn apply(&mut self, write: &Write) -> bool {
        let store = &mut self.stores[write.location];
        if store.marker == write.expected {
            if write.clears {
                store.content.clear();
            }
            store.content.extend_from_slice(&write.added);
            store.marker = Some(write.new.clone());
        }
        let is_new = store.marker.as_ref() == Some(&write.new);
        if let Some(active) = self.active() {
            assert!(self.stores[active].content == self.granted, "the active store has other claims than were granted");
        }
        is_new
    }

    fn active(&self) -> Option<usize> {
        let is_active = |store: &Store| store.marker.as_ref().is_some_and(|marker| marker.state == MarkerState::Active);
        let mut active = (0..self.stores.len()).filter(|index| is_active(&self.stores[*index]));
        let first = active.next();
        assert_eq!(active.next(), None, "two stores decide");
        first
    }

    fn grant_claim(&mut self) {
        let Some(active) = self.active() else { return };
        let generation = Generation(self.granted.len() as u64 + 1);
        let claim =
            Claim { vm: "db".into(), generation, holder: "a".into(), predecessor: None, secret: Secret::default() };
        self.stores[active].content.push(Item::Claim(claim.clone()));
        self.granted.push(Item::Claim(claim));
    }

    fn is_lost(&mut self) -> bool {
        self.has_faults && self.random.one_in(25)
    }
}

struct Client<'a> {
    world: &'a RefCell<World>,
    location: usize,
}

impl Client<'_> {
    fn request<T>(&self, execute: impl FnOnce(&mut World) -> T) -> Result<T, ()> {
        let mut world = self.world.borrow_mut();
        if world.has_faults && world.depth < MAX_DEPTH && world.random.one_in(5) {
            world.depth += 1;
            drop(world);
            act(self.world);
            world = self.world.borrow_mut();
            world.depth -= 1;
        }
        if world.is_lost() {
            return Err(());
        }
        let response = execute(&mut world);
        if world.is_lost() { Err(()) } else { Ok(response) }
    }
}

impl Movable for Client<'_> {
    type Error = ();

    fn marker(&mut self) -> Result<Option<Marker>, ()> {
        self.request(|world| world.stores[self.location].marker.clone())
    }

    fn write(&mut self, expected: Option<&Marker>, change: Change<'_>, new: &Marker) -> Result<bool, ()> {
        let added = if let Change::Add(items) = change { items.to_vec() } else { Vec::new() };
        let clears = change == Change::Clear;
        let write = Write { location: self.location, expected: expected.cloned(), clears, added, new: new.clone() };
        self.world.borrow_mut().sent.push(write.clone());
        self.request(|world| world.apply(&write))
    }

    fn export(&mut self) -> Result<Vec<Item>, ()> {
        self.request(|world| world.stores[self.location].content.clone())
    }
}

fn client<'a>(world: &'a RefCell<World>, url: &str) -> Client<'a> {
    Client { world, location: URLS[url.parse::<usize>().expect("the URL is an index")] }
}

/// Completes the move for which `location` is sealed. Returns whether there is one, and that has succeeded.
fn finish_move(world: &RefCell<World>, location: usize) -> bool {
    let Some(to) = world.borrow().stores[location].marker.as_ref().and_then(Marker::successor) else { return false };
    let mut target = client(world, &to.url);
    let request = Move { id: ID, to, attempt: world.borrow_mut().random.next() };
    relocation::finish(&mut Client { world, location }, &mut target, &request).is_ok()
}

/// Runs one process, which may have an old idea of where the store is.
fn act(world: &RefCell<World>) {
    let random = |end| world.borrow_mut().random.below(end);
    let location = random(3) as usize;
    match random(8) {
        0 => world.borrow_mut().grant_claim(),
        1 | 2 => _ = finish_move(world, location),
        3 | 4 => {
            let sent = world.borrow().sent.clone();
            if !sent.is_empty() {
                let late = &sent[sent.len() - 1 - random(sent.len().min(12) as u64) as usize];
                world.borrow_mut().apply(late);
            }
        }
        _ => {
            let location = world.borrow().active().unwrap_or(location);
            let Some(marker) = world.borrow().stores[location].marker.clone() else { return };
            let to = Location { epoch: marker.epoch.next(random(1 << 32) as u32), url: random(4).to_string() };
            let mut target = client(world, &to.url);
            let request = Move { id: ID, to, attempt: random(u64::MAX) };
            let mut source = Client { world, location };
            let Ok(active) = relocation::reserve(&mut source, &mut target, &request) else { return };
            // After any failure, the checks of `World::apply` must still hold.
            _ = relocation::relocate(&mut source, &active, &mut target, &request);
        }
    }
}

#[test]
fn one_store_decides_and_keeps_every_claim_in_any_order_of_moves() {
    let mut moves = 0;
    for seed in 1..=SEEDS {
        let random = Xorshift(seed.wrapping_mul(0x9e37_79b9) | 1);
        let mut world = World {
            random,
            stores: Default::default(),
            granted: Vec::new(),
            sent: Vec::new(),
            depth: 0,
            has_faults: true,
        };
        world.stores[0].marker = Some(Marker::new(ID));
        world.grant_claim();
        let world = RefCell::new(world);
        for _ in 0..6 {
            act(&world);
        }
        world.borrow_mut().has_faults = false;
        for location in 0..3 {
            finish_move(&world, location);
        }
        let world = world.into_inner();
        let active = world.active().unwrap_or_else(|| panic!("seed {seed} ends without a store"));
        moves += world.stores[active].marker.as_ref().map_or(0, |marker| u64::from(marker.epoch.moves()));
    }
    assert!(moves > SEEDS, "only {moves} moves have succeeded");
}

#[test]
fn replacement_has_no_claims_and_ends_an_interrupted_move_to_it() {
    let random = Xorshift(1);
    let mut world = World {
        random,
        stores: Default::default(),
        granted: Vec::new(),
        sent: Vec::new(),
        depth: 0,
        has_faults: false,
    };
    let entry = Item::Entry { key: "a".into(), value: vec![1] };
    world.stores[0].marker = Some(Marker::new(ID));
    world.grant_claim();
    let planned = Location { epoch: Marker::new(ID).epoch.next(u32::MAX), url: "1".into() };
    world.stores[0].marker =
        Some(Marker { id: ID, epoch: planned.epoch, state: MarkerState::Moved { url: "1".into() } });
    let known = vec![world.granted[0].clone(), entry.clone()];
    world.granted = vec![entry];
    let world = RefCell::new(world);
    let to = Location { epoch: relocation::replacement_epoch(Marker::new(ID).epoch, 0), url: "1".into() };
    let request = Move { id: ID, to: to.clone(), attempt: 5 };
    let content =
        relocation::reserve_replacement(&mut client(&world, "1"), known, &request).expect("reserve the target");
    assert!(!finish_move(&world, 0));
    assert_eq!(relocation::replace(&mut client(&world, "1"), &content, &request), Ok(()));
    assert_eq!(relocation::abandon(&mut client(&world, "0"), ID, &to), Ok(()));
    assert_eq!(relocation::abandon(&mut client(&world, "1"), ID, &to), Ok(()));
    assert_eq!(client(&world, "0").marker().expect("read the marker").and_then(|marker| marker.successor()), Some(to));
    assert_eq!(world.borrow().active(), Some(1));
}
