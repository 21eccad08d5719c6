//! After a restore of our database, a payee claims a forward on chain.
