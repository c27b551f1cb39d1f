"""Shows protected guests that come back when their hosts fail (`corral demo --ha`)."""
