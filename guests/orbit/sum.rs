//! A task in Rust: it sums what its caller has thrown away meanwhile.

mod orbit;

use orbit::{Error, IfBusy, Limits, Orbit};

fn main() -> std::io::Result<()> {
    let orbit = Orbit::new(Limits::default())?;
    let mut numbers: Vec<u64> = (1..=1000).collect();
    let sum = orbit.call_async(IfBusy::Queue, || numbers.iter().sum::<u64>().to_string().into_bytes());
    numbers.clear();
    assert_eq!(sum.wait(), Ok(b"500500".to_vec()));
    assert_eq!(orbit.call(|| vec![numbers[0] as u8]), Err(Error::Crashed));
    println!("all is as promised");
    Ok(())
}
