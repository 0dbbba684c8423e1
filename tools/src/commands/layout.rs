//! The flags for the code of a volume and the classes of its disks.

use clap::Args;
use unibody_client::layout::{Code, NewLayout};

#[derive(Args, Clone)]
pub(crate) struct LayoutArgs {
    /// Keep cold data in stripes of this erasure code: 2+1, 4+1, 4+2 or off. Guests always write to mirrors.
    #[arg(long)]
    code: Option<Code>,
    /// The class of disks for its mirrors, as `disk list` shows it, or any. A new volume takes the fastest that has enough failure domains.
    #[arg(long)]
    class: Option<String>,
    /// The class of disks for its stripes, or any [default: that of its mirrors].
    #[arg(long, value_name = "CLASS")]
    cold_class: Option<String>,
    /// Data is cold after this many seconds without a write [default: 3600].
    #[arg(long, value_name = "SECONDS")]
    cold_after: Option<u32>,
}

impl From<LayoutArgs> for NewLayout {
    fn from(
        LayoutArgs {
            code,
            class,
            cold_class,
            cold_after,
        }: LayoutArgs,
    ) -> Self {
        NewLayout {
            code,
            class,
            cold_class,
            cold_after,
        }
    }
}
