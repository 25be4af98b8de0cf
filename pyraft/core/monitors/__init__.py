"""The threads that watch a server's files, progress and timers."""
