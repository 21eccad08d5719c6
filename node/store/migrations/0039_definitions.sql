-- From here on, the folder `schema` has the functions, triggers and views. The newest migration installs them as its last steps.
-- This one brings the events for the steps of a withdrawal. It only adds: a leader of 0.8 keeps working.

DROP FUNCTION IF EXISTS holdfast.announce_after_rollback CASCADE;
