#!/usr/bin/env bash
# timed.sh COMMAND...: runs the command, and prints the processor time of it and of all its descendants.
#
# Tests kill programs that have children, such as Postgres. `time` would miss those orphans, so this script adopts them.
set -euo pipefail

case $(uname -m) in
  x86_64) prctl=157 ;;
  *) prctl=167 ;; # Linux's generic table, which ARM64 and RISC-V use
esac

exec perl -e '
  my ($prctl, $PR_SET_CHILD_SUBREAPER, $WNOHANG, $WUNTRACED) = (0 + shift, 36, 1, 2);
  syscall($prctl, $PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0 or warn "orphans are not counted: $!\n";
  my $command = fork // die "cannot start $ARGV[0]: $!\n";
  if (!$command) { exec { $ARGV[0] } @ARGV; die "cannot start $ARGV[0]: $!\n" }
  # Ctrl-C also reaches the command, which then ends its own children.
  $SIG{INT} = "IGNORE";
  $SIG{HUP} = $SIG{TERM} = sub { kill $_[0] => $command };
  1 until wait == $command;
  my $status = $?;
  while ((my $orphan = waitpid(-1, $WNOHANG | $WUNTRACED)) > 0) {
    # An interrupted test may have left it frozen, so that it would never notice the end of its parent.
    kill CONT => $orphan if (${^CHILD_ERROR_NATIVE} & 255) == 127;
  }
  my (undef, undef, $user, $system) = times;
  printf "Processor time: %.0f s, with all programs that the tests have started\n", $user + $system;
  exit($status & 127 ? 128 + ($status & 127) : $status >> 8);
' "$prctl" "$@"
