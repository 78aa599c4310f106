//! Two machines on one cable, in virtual time: many connections at once, and long silence.

#[path = "hostile/drive.rs"]
#[allow(dead_code)]
mod drive;

use pollux_libos::{Arch, Backend, Card, Libos, Regs, SpaceId};
use pollux_types::{Input, Output, VirtTime};

const SOCKET: u64 = 198;
const BIND: u64 = 200;
const LISTEN: u64 = 201;
const CONNECT: u64 = 203;
const ACCEPT4: u64 = 242;
const SHUTDOWN: u64 = 210;
const CLOSE: u64 = 57;
const READ: u64 = 63;
const WRITE: u64 = 64;
const NONBLOCK: u64 = 0o4000;
/// 10.0.0.1:80.
const SERVER: [u8; 16] = [2, 0, 0, 80, 10, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0];

struct Machine {
    os: Libos,
    back: drive::Plain,
    regs: Regs,
    /// Where [`SERVER`] is in its memory.
    room: u64,
}

impl Machine {
    fn new(number: u8) -> Self {
        let mut setup = drive::setup(drive::image(Arch::Riscv64));
        let address = Some(([10, 0, 0, number], 24, [10, 0, 0, 9]));
        setup.net = Some(Card { slot: 0, mac: [2, 0, 0, 0, 0, number], address });
        let (mut back, mut regs) = (drive::Plain::default(), Regs::default());
        let mut os = Libos::new(setup).expect("a good image");
        os.start(&mut regs, &mut back).expect("a good program");
        let room = regs.general[2] - 4096;
        back.write(SpaceId(1), room, &SERVER).expect("the stack");
        Self { os, back, regs, room }
    }

    fn call(&mut self, number: u64, args: &[u64]) -> u64 {
        self.regs.general[17] = number;
        self.regs.general[10..10 + args.len()].copy_from_slice(args);
        self.os.syscall(&mut self.regs, &mut self.back);
        self.regs.general[10]
    }

    fn send_to(&mut self, other: &mut Self) {
        self.os.tick(&mut self.regs, &mut self.back);
        while let Some(Output::Packet { slot, frame }) = self.os.take_output() {
            other.os.apply(&Input::Packet { slot, frame }, VirtTime(other.back.now));
        }
    }
}

fn pass(ms: u64, a: &mut Machine, b: &mut Machine) {
    for _ in 0..20 {
        a.back.now += ms * 50_000;
        b.back.now = a.back.now;
        a.send_to(b);
        b.send_to(a);
    }
}

/// A server and a client with so many connections, which were made at once, and the descriptors of each.
fn connected<const N: usize>() -> [(Machine, [u64; N]); 2] {
    let (mut server, mut client) = (Machine::new(1), Machine::new(2));
    let listener = server.call(SOCKET, &[2, 1 | NONBLOCK, 0]);
    assert_eq!(server.call(BIND, &[listener, server.room, 16]), 0);
    assert_eq!(server.call(LISTEN, &[listener, 511]), 0);
    let near = [(); N].map(|()| client.call(SOCKET, &[2, 1 | NONBLOCK, 0]));
    for fd in near {
        client.call(CONNECT, &[fd, client.room, 16]);
    }
    pass(1, &mut server, &mut client);
    let far = near.map(|_| server.call(ACCEPT4, &[listener, 0, 0, NONBLOCK]));
    [(server, far), (client, near)]
}

#[test]
fn what_came_before_the_end_of_a_connection_can_be_read_long_after() {
    let [(mut server, [far]), (mut client, [near])] = connected();
    client.call(SHUTDOWN, &[near, 1]);
    pass(1, &mut server, &mut client);
    assert_eq!(server.call(WRITE, &[far, server.room - 50_000, 50_000]), 50_000);
    server.call(CLOSE, &[far]);
    pass(100, &mut server, &mut client);
    pass(60_000, &mut server, &mut client);
    assert_eq!(
        [(); 3].map(|()| client.call(READ, &[near, client.room - 50_000, 30_000])),
        [30_000, 20_000, 0]
    );
}

#[test]
fn hundreds_connect_at_once_are_silent_for_an_hour_and_part_in_order() {
    let [(mut server, far), (mut client, near)] = connected::<300>();
    pass(3_600_000, &mut server, &mut client);
    for fd in near {
        assert_eq!((client.call(WRITE, &[fd, client.room, 5]), client.call(CLOSE, &[fd])), (5, 0));
    }
    pass(1, &mut server, &mut client);
    for fd in far {
        assert_eq!([(); 2].map(|()| server.call(READ, &[fd, server.room, 16])), [5, 0]);
        server.call(CLOSE, &[fd]);
    }
    pass(100, &mut server, &mut client);
    assert_eq!((server.os.wake_time(), client.os.wake_time()), (None, None), "nothing is left of them");
}
