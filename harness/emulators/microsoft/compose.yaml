# Microsoft's emulators, for the hosted workflow. Starting them accepts their licence terms.
# The tests wait until an emulator answers.
services:
  cosmos:
    image: mcr.microsoft.com/cosmosdb/linux/azure-cosmos-emulator:latest
    environment:
      # Clients go to the address that the emulator names as its region.
      AZURE_COSMOS_EMULATOR_IP_ADDRESS_OVERRIDE: 127.0.0.1
      AZURE_COSMOS_EMULATOR_PARTITION_COUNT: "3"
    ports: ["127.0.0.1:8081:8081"]

  servicebus:
    image: mcr.microsoft.com/azure-messaging/servicebus-emulator:latest
    depends_on: [sqlserver]
    environment:
      ACCEPT_EULA: "Y"
      SQL_SERVER: sqlserver
      MSSQL_SA_PASSWORD: Only-in-CI-1
      SQL_WAIT_INTERVAL: "60"
    volumes: ["./servicebus.json:/ServiceBus_Emulator/ConfigFiles/Config.json:ro"]
    ports: ["127.0.0.1:5672:5672"]

  # The Service Bus emulator keeps its messages here.
  sqlserver:
    image: mcr.microsoft.com/mssql/server:2022-latest
    environment:
      ACCEPT_EULA: "Y"
      MSSQL_SA_PASSWORD: Only-in-CI-1
