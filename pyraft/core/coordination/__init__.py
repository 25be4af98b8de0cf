"""Operations that span leaders: replacing the voters, and returning leadership to a preferred member."""
