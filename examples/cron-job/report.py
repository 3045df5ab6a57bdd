from datetime import date

print(f"Report for {date.today()}")
