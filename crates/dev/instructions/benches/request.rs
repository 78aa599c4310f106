//! Counts, with Callgrind, the instructions of the pure code on a request's path. `.ci/instructions` runs it.
//!
//! Each benchmark handles [`REQUESTS`] requests. Those of the library OS include the test backend's copies.
#![allow(unreachable_pub, reason = "the macros of the harness generate public items")]

// These helpers of the tests need `pollux_libos`, `linux_raw_sys` and `smoltcp`.
#[path = "../../../native/libos/tests/hostile/drive.rs"]
#[allow(dead_code)]
mod drive;
#[path = "../../../native/libos/tests/network/frames.rs"]
#[allow(dead_code)]
mod frames;
#[path = "../../../native/libos/tests/network/link.rs"]
#[allow(dead_code)]
mod link;
#[path = "../../../native/libos/tests/network/machine.rs"]
#[allow(dead_code)]
mod machine;

use gungraun::{library_benchmark, library_benchmark_group, main};
use link::{LAN, Network};
use pollux_codec::frame::FrameDecoder;
use pollux_codec::message::WireMessage;
use pollux_protocol::{HostTime, PeerId, Primary, ProtocolConfig};
use pollux_types::{Generation, Icount, Input, Lsn, Message, Output, Record, RecordBody, VirtTime};
use std::hint::black_box;

const REQUESTS: u64 = 1000;
const GENERATION: Generation = Generation(1);
const BACKUP: PeerId = PeerId(1);

fn packet() -> RecordBody {
    RecordBody::Input(Input::Packet { slot: 0, frame: machine::pattern(0, 100) })
}

/// Two library OS instances, and the descriptor that each has for their connection.
struct Connection {
    network: Network,
    fds: [u64; 2],
}

fn connect() -> Connection {
    let mut network = Network::new(LAN, 0);
    network.run_for(20 * machine::SECOND);
    let fds = network.connect(frames::ipv4(1));
    Connection { network, fds }
}

#[library_benchmark]
#[bench::small(connect(), 100)]
#[bench::page(connect(), 4096)]
fn tcp_exchange(connection: Connection, bytes: usize) -> Network {
    let Connection { mut network, fds } = connection;
    let machines = &mut network.machines;
    let message = machine::pattern(0, bytes);
    for _ in 0..REQUESTS {
        for (from, to) in [(1, 0), (0, 1)] {
            assert_eq!(machines[from].send(fds[from], &message), Ok(bytes));
            machines[from].block();
            for output in machines[from].take_outputs() {
                if let Output::Frames { slot, frames } = output {
                    machines[to].apply(&Input::Frames { slot, frames });
                }
            }
            assert_eq!(machines[to].read(fds[to], bytes).map(|read| read.len()), Ok(bytes));
        }
    }
    network
}

#[library_benchmark]
#[bench::small(packet())]
fn output_rule(request: RecordBody) {
    let mut primary = Primary::new_protected(ProtocolConfig::default(), GENERATION, HostTime(0), BACKUP);
    for step in 1..=REQUESTS {
        let now = HostTime(step * 1000);
        let time = VirtTime(now.0);
        let icount = Icount(step);
        black_box(primary.append_record(icount, request.clone()));
        primary.hold_output(now, icount, Output::Packet { slot: 0, frame: vec![0; 100] });
        primary.flush(now, icount, time);
        while let Some((_, message)) = primary.poll_message() {
            let Message::Records { records, .. } = message else { continue };
            let Some(&Record { lsn, .. }) = records.last() else { continue };
            let ack =
                Message::Ack { generation: GENERATION, received: lsn, executed: lsn, icount, time, buffered_bytes: 0 };
            primary.handle_message(now, BACKUP, ack);
        }
        assert!(primary.poll_release(now).is_some());
    }
}

#[library_benchmark]
#[bench::single(1)]
#[bench::batched(50)]
fn log_frames(batch: u64) {
    let records = (1..=batch).map(|lsn| Record { lsn: Lsn(lsn), icount: Icount(lsn), body: packet() }).collect();
    let message = WireMessage::Protocol(Message::Records { generation: GENERATION, released: Lsn(0), records });
    let mut decoder = FrameDecoder::new();
    let mut bytes = Vec::new();
    for _ in 0..REQUESTS / batch {
        bytes.clear();
        black_box(&message).encode_into(&mut bytes);
        decoder.push(&bytes);
        assert!(matches!(black_box(decoder.poll()), Ok(Some(_))));
    }
}

library_benchmark_group!(name = request; benchmarks = tcp_exchange, output_rule, log_frames);
main!(library_benchmark_groups = request);
