//! The archive in the table `guard.archive`.

use std::ops::ControlFlow;

use holdfast_signer_rules::archive::Link;
use tokio_postgres::{Row, types::Type};

use super::{Parameter, PostgresStore, column, unavailable};
use crate::store::{Archive, StoreError};

/// A database that was prepared for release 0.4 has none.
const EXISTS: &str = "SELECT to_regclass('guard.archive') IS NOT NULL";
const READ: &str = "SELECT mac, batch FROM guard.archive WHERE section = $1 AND mac > $2 ORDER BY mac LIMIT 128";
const FIND: &str = "SELECT batch FROM guard.archive WHERE section = $1 AND mac BETWEEN $2 AND $3 LIMIT 1";

impl Archive for PostgresStore {
    fn add(&self, section: &[u8], batches: &[Vec<u8>]) -> Result<(), StoreError> {
        let parameters = vec![bytes(section), (Box::new(batches.to_vec()), Type::BYTEA_ARRAY)];
        self.change_archive("SELECT guard.add_to_archive($1, $2)", parameters).map(drop)
    }

    fn read(&self, section: &[u8], each: &mut dyn FnMut(&[u8]) -> ControlFlow<()>) -> Result<(), StoreError> {
        let mut after = self.has_archive()?.then(Vec::new);
        while let Some(mac) = after.take() {
            for row in &self.query(READ, vec![bytes(section), bytes(&mac)])? {
                if each(column(row, 1)?).is_break() {
                    return Ok(());
                }
                after = Some(column(row, 0)?);
            }
        }
        Ok(())
    }

    fn find(&self, section: &[u8], link: Link) -> Result<Option<Vec<u8>>, StoreError> {
        let first = link.0.to_be_bytes();
        let last = [&first[..], &[u8::MAX; 24]].concat();
        let rows = self.query(FIND, vec![bytes(section), bytes(&first), bytes(&last)])?;
        rows.first().map(|row| column(row, 0)).transpose()
    }

    fn delete(&self, section: &[u8]) -> Result<(), StoreError> {
        // In steps, because a long statement would miss its deadline.
        loop {
            let rows = self.change_archive("SELECT guard.delete_from_archive($1)", vec![bytes(section)])?;
            if !rows.first().map_or(Ok(false), |row| column(row, 0))? {
                return Ok(());
            }
        }
    }
}

impl PostgresStore {
    fn change_archive(&self, sql: &'static str, parameters: Vec<Parameter>) -> Result<Vec<Row>, StoreError> {
        self.query(sql, parameters).map_err(|error| match self.has_archive() {
            Ok(false) => {
                unavailable("the database has no archive: run the SQL of `holdfast-signer guard schema` again")
            }
            _ => error,
        })
    }

    fn has_archive(&self) -> Result<bool, StoreError> {
        self.query(EXISTS, vec![])?.first().map_or(Ok(false), |row| column(row, 0))
    }
}

fn bytes(value: &[u8]) -> Parameter {
    (Box::new(value.to_vec()), Type::BYTEA)
}
