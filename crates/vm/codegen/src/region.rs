//! Translates a region: the blocks reachable from an entry within its page. `block` plans them and `emit`
//! generates the code.

use crate::block::find::{NextPage, PageSource};
use crate::block::plan::plan;
use crate::emit::{self, EmitContext};
use crate::stubs::Stubs;
use alloc::vec::Vec;

/// Upper bound on the size of a region's hot code, and of its cold code.
pub const MAX_REGION_BYTES: usize = 1 << 20;

/// Optional x86-64 features. They never affect results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HostFeatures {
    /// FMA3: fused multiply-add.
    pub fma: bool,
    /// `popcnt`.
    pub popcnt: bool,
    /// PCLMULQDQ: carry-less multiplication.
    pub pclmulqdq: bool,
}

impl HostFeatures {
    /// All features that translations can use.
    pub const ALL: Self = Self { fma: true, popcnt: true, pclmulqdq: true };
}

/// A jump to an untranslated block in the same page. It exits translated code until it is patched with
/// [`crate::jump_displacement`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct UnresolvedJump {
    /// The target's page offset.
    pub target: u16,
    /// The offset of the displacement in code memory.
    pub position: u32,
}

/// A translated region.
#[derive(Debug)]
pub struct Region {
    /// The hot code.
    pub hot: Vec<u8>,
    /// The slow paths, kept apart so that the hot code stays dense.
    pub cold: Vec<u8>,
    /// Entry points as (page offset, code offset).
    pub entries: Vec<(u16, u32)>,
    /// Jumps to be patched when their targets are translated.
    pub unresolved_jumps: Vec<UnresolvedJump>,
    /// The half-open byte ranges of the page that were translated.
    pub ranges: Vec<(u16, u16)>,
}

/// Translation options. They never affect results.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TranslateOptions {
    /// The host features to use.
    pub features: HostFeatures,
    /// Whether one address check may cover several loads and stores in a block. Disable this for code entered mid-block
    /// after a shared check failed.
    pub share_checks: bool,
    /// Whether the code, and so most of its data, is probably in the upper half of the address space.
    pub upper_half: bool,
}

/// Translates the region of `page` that starts at `entry`.
///
/// `bases` are the code memory offsets for [`Region::hot`] and [`Region::cold`]. `translated_block_at` looks up
/// previously translated blocks of the page. `next_page` is needed only if `entry` is the last halfword; without it, a
/// page-crossing instruction is interpreted.
#[must_use]
pub fn translate(
    page: &[u8; 4096],
    entry: u16,
    bases: (u32, u32),
    stubs: &Stubs,
    options: TranslateOptions,
    translated_block_at: &dyn Fn(u16) -> Option<u32>,
    next_page: Option<NextPage>,
) -> Region {
    let blocks = plan(&PageSource { page, next_page }, entry, options, translated_block_at);
    emit::emit_region(
        &blocks,
        bases,
        EmitContext { stubs, address_half: usize::from(options.upper_half) },
        translated_block_at,
    )
}
