"""Shows results on the terminal and on web pages. The modules named `…words` have the texts that both share."""
