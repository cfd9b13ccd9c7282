"""What a job does at the moment, for people and machines that look at it over HTTP."""
