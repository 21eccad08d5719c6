//! A funder has a commitment signed that is mostly fee, pays us its balance, and then publishes that commitment.
