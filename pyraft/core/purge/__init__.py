"""The purge, which removes deleted data from the files of every member."""
